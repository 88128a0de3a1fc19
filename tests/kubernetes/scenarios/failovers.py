"""The timed rows: the primary is lost, or has to move."""

import time
from contextlib import suppress

import kube
import psycopg2
from database import ORDERS, operator_away
from kube import cluster, expect, same, wait
from outage import outage
from scenario import Figures, Goal, scenario

WORKER_LOST = Goal(1.5, 3)
PLANNED = Goal(0.5, 1.5, "own_s")


def boot_id(instance: str) -> str:
    return kube.shell(f"kubectl exec {instance}-0 -c agent -- cat /proc/sys/kernel/random/boot_id")


def expect_orderly_stop(instance: str) -> None:
    """By what PostgreSQL says in the new pod."""
    log = kube.log(f"{instance}-0", "postgres")
    starts = [line for line in log.splitlines() if "database system was " in line]
    expect(starts and all("was shut down" in line for line in starts), f"no orderly stop of {instance}: {starts}")
    expect("pg_rewind" not in kube.log(f"{instance}-0", "agent"), f"{instance} was rewound")


@scenario(WORKER_LOST)
def worker_dies() -> Figures:
    """The primary's worker loses power, and boots again."""
    before = boot_id(ORDERS.primary())
    with outage("failover") as it:
        cluster("kill", it.worker)
        it.ends()
        cluster("start", it.worker)
    expect(boot_id(it.primary) != before, "the pod has not seen a new boot")
    return it.figures


@scenario(WORKER_LOST)
def worker_cut_off() -> Figures:
    """The primary's worker is cut off. Its own clients get no acknowledgement, and their reads end."""
    with outage("failover") as it:
        pod = ORDERS.pods()[it.primary]
        with it.writers.session(it.worker, kube.address(it.primary), 5) as reader:
            cluster("cut", it.worker)
            cut_at = time.monotonic()
            with suppress(psycopg2.Error):
                while it.writers.ask(reader, "SELECT pg_sleep(0.05)", 5):
                    expect(time.monotonic() < cut_at + 10, "the cut-off primary still serves reads")
        it.figures["reads_s"] = time.monotonic() - cut_at
        it.ends()
        cluster("heal", it.worker)
    late = [ack for ack in it.writers.acks if ack.server == pod["status"]["podIP"] and ack.sent_at > cut_at]
    same(late, [], "rows that the cut-off primary acknowledged")
    return it.figures


@scenario(Goal(2, 4))
def worker_frozen() -> Figures:
    """The primary's worker stands still, and wakes with a client's write in its socket."""
    with outage("failover") as it:
        cluster("freeze", it.worker)
        it.ends()
        cluster("thaw", it.worker)
    return it.figures


@scenario(Goal(1, 2.5))
def pod_deleted() -> Figures:
    """The primary's pod is deleted: a switchover, and no crash recovery."""
    with outage("switchover") as it:
        kube.delete("pods", f"{it.primary}-0")
        it.ends()
    expect_orderly_stop(it.primary)
    return it.figures


@scenario(PLANNED)
def switchover() -> Figures:
    """`regent switchover` from the CLI's pod."""
    with outage("switchover") as it:
        kube.regent("switchover orders --reason test")
        it.ends()
    return it.figures


@scenario(PLANNED)
def drain() -> Figures:
    """`kubectl drain` of the primary's worker switches over first, and finishes."""
    with outage("switchover") as it:
        kube.shell(f"kubectl drain {it.worker} --ignore-daemonsets --delete-emptydir-data --timeout 120s")
        it.ends()
        kube.patch("nodes", it.worker, {"unschedulable": None})
    # An evicted primary switches over too, at its agent's request.
    shown = kube.regent("operations show orders")
    expect("being drained" in " ".join(shown.split()), f"the operator did not ask for the switchover: {shown}")
    expect_orderly_stop(it.primary)
    return it.figures


@scenario(WORKER_LOST)
def no_operator_no_dns() -> Figures:
    """The primary's worker dies while the operator and DNS are away."""
    with outage("failover") as it, operator_away():
        cluster("cut", "dns")
        same(kube.shell("timeout 1 getent hosts orders-rw || true"), "", "an answer of DNS")
        cluster("kill", it.worker)
        it.ends()
        cluster("start", it.worker)
        streams = "SELECT count(*) = 2 FROM pg_stat_replication"
        wait("the old primary to stream", lambda: ORDERS.one(streams) and ORDERS.one("SELECT 1", it.primary), every=1)
        cluster("heal", "dns")
    return it.figures
