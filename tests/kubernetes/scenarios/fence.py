"""The fence in a pod under `restricted`."""

import signal
import time

import kube
from database import temporary
from kube import expect, same, wait
from outage import outage
from scenario import Figures, scenario
from writer import writing


@scenario()
def kernel_deadline() -> Figures:
    """Lease mode. Agent, fencer and keeper hang, and the kernel ends PostgreSQL before another one acknowledges."""
    with temporary("leased", instances=2, policy={"mode": "lease"}) as database:
        database.settle()
        database.reports(Armed=True)
        # Lease mode replicates asynchronously.
        with outage("failover", database, may_lose=True) as it:
            pod = database.pods()[it.primary]
            inside = kube.processes(pod, "postgres")
            guards = [pid for pid, name in inside.items() if name in ("regent-fencer", "regent-keeper")]
            same(len(guards), 2, f"fencer and keeper among {inside}")
            agents = kube.processes(pod, "agent")
            kube.signal_all([*guards, *agents], signal.SIGSTOP)
            stopped_at = time.monotonic()
            try:
                wait("the end of the container", lambda: not inside.keys() & kube.processes(pod), 10, every=0.1)
                it.figures["fenced_s"] = time.monotonic() - stopped_at
                it.ends()
            finally:
                kube.signal_all(kube.processes(pod), signal.SIGCONT)
    return it.figures


@scenario()
def weak() -> Figures:
    """The runtime refuses ptrace. Lease mode is refused with the reason; quorum mode runs, and says that it is weak."""
    (kube.DISKS / "no-ptrace").touch()
    with temporary("weak", policy={"mode": "lease"}) as database:
        stall = wait("the refusal", lambda: database.reports(Stalled=True, Armed=False, Ready=False))["Stalled"]
        kube.say("  " + stall["message"])
        expect(stall["reason"] == "WeakInstances" and "trace" in stall["message"], stall)
        same(database.status().get("primary"), None, "the primary in lease mode")
        database.change(policy={"mode": "quorum"})
        database.settle()
        database.reports(Armed=False)
        with outage("failover", database) as it:
            kube.cluster("cut", it.worker)
            it.ends()
            kube.cluster("heal", it.worker)
    (kube.DISKS / "no-ptrace").unlink()
    return it.figures


@scenario()
def one_container() -> None:
    """Lease mode. A fence keeps PostgreSQL's container, a stop of it switches over, and a kill needs no approval."""
    with temporary("parted", instances=2, policy={"mode": "lease"}) as database:
        database.settle()
        before = kube.containers(database.labels)
        with outage("failover", database, may_lose=True) as it:
            agents = kube.processes(database.pods()[it.primary], "agent")
            kube.signal_all(agents, signal.SIGSTOP)
            try:
                it.ends()
            finally:
                kube.signal_all(agents, signal.SIGCONT)
        same(kube.containers(database.labels), before, "the containers after a fence")
        for kind, number in (("switchover", signal.SIGTERM), ("failover", signal.SIGKILL)):
            with outage(kind, database, may_lose=kind == "failover") as it:
                inside = kube.processes(database.pods()[it.primary], "postgres")
                kube.signal_all([pid for pid, name in inside.items() if name == "regent-fencer"], number)
                it.ends()


@scenario()
def container_killed_again() -> Figures:
    """The primary's container is killed four times, as by a cgroup v2 OOM kill. No failover waits for the kubelet."""
    with temporary("hungry") as database:
        database.settle()
        with writing(database) as writers:
            for _ in range(4):
                timeline = writers.acks[-1].timeline
                kube.signal_all(kube.processes(database.pods()[database.primary()], "postgres"), signal.SIGKILL)
                writers.flow(above_timeline=timeline)
                database.settle()
    expect(writers.gap() < 5, f"writes paused for {writers.gap():.1f} s")
    return writers.figures()
