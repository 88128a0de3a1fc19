"""No second truth: volumes that are lost, empty, or come from a snapshot."""

import shutil
import subprocess
import time
from pathlib import Path

import kube
import manual
from database import ORDERS, operator_away, temporary
from kube import cluster, expect, same, shell, wait
from scenario import Figures, scenario
from writer import undisturbed, writing

CLAIMS = "persistentvolumeclaims"


def wipe(volume: Path) -> None:
    shutil.rmtree(volume)
    volume.mkdir()


def snapshot(claim: str) -> str:
    """Copies a volume while its worker stands still, and returns the name of a new volume with the copy."""
    worker, source = kube.get("pods", f"{claim}-0")["spec"]["nodeName"], kube.volume(claim)
    name = f"snapshot-{time.time_ns()}"
    cluster("freeze", worker)
    subprocess.run(["cp", "-a", source, source.with_name(name)], check=True)
    cluster("thaw", worker)
    spec = kube.get("persistentvolumes", kube.get(CLAIMS, claim)["spec"]["volumeName"])["spec"]
    spec |= {"local": {"path": str(source.with_name(name))}, "claimRef": {"namespace": "default", "name": claim}}
    kube.call("POST", "persistentvolumes", "", {"metadata": {"name": name}, "spec": spec})
    return name


def restore(claim: str, volume: str) -> None:
    """Makes the claim again under its name, as a tool for backups of namespaces does."""
    old = kube.get(CLAIMS, claim)
    kube.call("PATCH", CLAIMS, f"/{claim}", {"metadata": {"finalizers": ["kubernetes.io/pvc-protection"]}})
    kube.delete(CLAIMS, claim)
    kube.delete("pods", f"{claim}-0")
    wait("the end of the old claim", lambda: claim not in kube.select(CLAIMS))
    notes = {key: value for key, value in old["metadata"]["annotations"].items() if "kubernetes.io/" not in key}
    metadata = {"name": claim, "labels": old["metadata"]["labels"], "annotations": notes}
    kube.call("POST", CLAIMS, "", {"metadata": metadata, "spec": old["spec"] | {"volumeName": volume}})
    wait("a pod on the copy", lambda: kube.get("pods", f"{claim}-0")["spec"]["nodeName"])


def lacks_config(pod_uid: str) -> bool:
    about = (it for it in kube.select("events").values() if it["involvedObject"].get("uid") == pod_uid)
    return any(it["reason"] == "FailedMount" and '"config"' in it["message"] for it in about)


@scenario()
def snapshot_restored() -> Figures:
    """A standby returns on a snapshot while the operator is away. PostgreSQL never runs on it; its claim is kept."""
    standby = ORDERS.standbys()[0]
    with writing(ORDERS) as writers:
        copy = snapshot(standby)
        control = kube.volume(standby).with_name(copy) / "data/global/pg_control"
        written_at = control.stat().st_mtime_ns
        writers.flow()
        with operator_away():
            restore(standby, copy)
            # The old claim's configuration must have gone with that claim.
            pod = kube.get("pods", f"{standby}-0")["metadata"]["uid"]
            wait("the kubelet to miss the configuration", lambda: lacks_config(pod), 60)

        def is_over() -> bool:
            return standby not in ORDERS.pods() or control.stat().st_mtime_ns != written_at

        wait(f"the retirement of {standby}", is_over, 180)
        expect(control.stat().st_mtime_ns == written_at, "PostgreSQL has started on the snapshot")
    claim = kube.get(CLAIMS, standby)
    same((claim["spec"]["volumeName"], claim["metadata"].get("deletionTimestamp")), (copy, None), "the kept claim")
    expect(any(standby in event and "uarantine" in event for event in kube.events("orders")), "no event says why")
    return writers.figures()


@scenario()
def claim_deleted() -> Figures:
    """A standby's claim is deleted, and a new instance is cloned."""
    before = ORDERS.pods().keys()
    with writing(ORDERS) as writers:
        manual.follow("Volumes")
        same(len(ORDERS.pods().keys() - before), 1, "new instances when the wait ends")
    return writers.figures()


@scenario()
def primary_returns_empty() -> Figures:
    """The first instance is primary, and its worker returns with an empty volume. It is cloned."""
    first = ORDERS.status()["instances"][0]["name"]
    if ORDERS.primary() != first:
        kube.regent(f"switchover orders --to {first} --reason test --wait")
        wait("the switchover", lambda: ORDERS.primary() == first and ORDERS.is_whole())
    worker = ORDERS.worker(first)
    with writing(ORDERS) as writers:
        cluster("kill", worker)
        wipe(kube.volume(first))
        cluster("start", worker)
    return writers.figures()


@scenario()
def node_volume_lost() -> Figures:
    """A node's claim is deleted. A member with a new id takes its place."""

    def ids() -> set[object]:
        return {node["id"] for node in kube.get("coordinators", "regent")["status"]["nodes"]}

    before = ids()
    with undisturbed(ORDERS) as writers:
        kube.delete(CLAIMS, kube.get("coordinators", "regent")["status"]["nodes"][0]["claim"])
        wait("a new member", lambda: len(ids() - before) == 1 and ORDERS.is_whole(), 240, every=1)
        kube.regent("wait")
    return writers.figures()


@scenario()
def all_volumes_lost() -> None:
    """A service that has had a primary gets no new database, although all its volumes are empty."""
    with temporary("emptied", instances=2) as database:
        database.settle()
        volumes = [kube.volume(name) for name in database.pods()]
        shell("kubectl delete postgres emptied")
        wait("the end of the pods", lambda: not database.pods())
        for volume in volumes:
            wipe(volume)
        database.create(instances=2)
        # The agents start after `agent init` has decided.
        wait("both agents", lambda: sum(bool(kube.processes(pod, "agent")) for pod in database.pods().values()) == 2)
        kube.say("  " + wait("Stalled", lambda: database.reports(Ready=False, Stalled=True))["Stalled"]["message"])
        same([volume for volume in volumes if (volume / "data/PG_VERSION").exists()], [], "volumes with a database")
