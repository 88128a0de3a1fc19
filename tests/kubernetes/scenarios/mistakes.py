"""Mistakes that must be taken back."""

import kube
from database import ORDERS, Database, temporary
from kube import expect, same, shell, wait
from scenario import scenario
from writer import undisturbed, writing


@scenario()
def corrected_storage() -> None:
    """A wrong class is corrected before the first start, and a huge size before the volume has grown."""

    def requests() -> set[str]:
        claims = kube.select("persistentvolumeclaims", database.labels).values()
        return {claim["spec"]["resources"]["requests"]["storage"] for claim in claims}

    with temporary("typo", instances=2, storage={"size": "1Gi", "storageClassName": "locl"}) as database:
        wait("the pods", lambda: len(database.pods()) == 2)
        database.change(storage={"storageClassName": None})
        database.settle()
        same(sorted(database.pods()), ["typo-1", "typo-2"], "the instances")
        for size in ("20Ti", "2Ti"):
            database.change(storage={"size": size})
            wait(f"requests of {size}", lambda size=size: requests() == {size}, 30)  # type: ignore[misc]


@scenario()
def selector() -> None:
    """A selector on `-rw` is removed with the endpoints that it has made."""
    kube.patch("services", "orders-rw", {"selector": {f"{kube.GROUP}/postgres": "orders"}})
    wait("an event", lambda: any("SelectorRemoved" in event for event in kube.events("orders")), 30)
    ORDERS.settle()
    same(list(kube.select("endpointslices", "kubernetes.io/service-name=orders-rw")), ["orders-rw"], "the slices")
    wait("only the primary", lambda: not any(ORDERS.one("SELECT pg_is_in_recovery()") for _ in range(20)), 10)


@scenario()
def drain_of_two() -> None:
    """The condition names the setting with which the only standby can be evicted."""
    with temporary("pair", instances=2) as database:
        database.settle()
        standby = database.standbys()[0]
        worker = database.worker(standby)
        drain = f"kubectl drain {worker} --pod-selector {database.labels} --delete-emptydir-data --timeout"
        with writing(database):
            shell(f"! {drain} 5s 2>&1")
            said = wait("Stalled", lambda: database.reports(Stalled=True), 30)["Stalled"]["message"]
            expect("on_too_few_sync" in said, said)
            database.change(policy={"on_too_few_sync": "degrade"})
            shell(f"{drain} 90s && kubectl uncordon {worker}")


def refuses_pods(database: Database, words: str) -> None:
    def is_refused() -> bool:
        stall = database.reports(Stalled=True)["Stalled"]
        return bool(stall["reason"] == "PodRefused" and words in stall["message"])

    wait(f"PodRefused with {words}", is_refused, 30)


@scenario()
def refused_pods() -> None:
    """No pod is deleted for one that Pod Security or a quota would refuse. A quota without room to spare is enough."""
    insecure = [{"name": "logs", "command": ["sleep", "infinity"], "securityContext": {"readOnlyRootFilesystem": True}}]
    with temporary("strict", instances=2, sidecars=insecure) as database:
        refuses_pods(database, "PodSecurity")
        database.change(sidecars=None)
        database.settle()
        before = kube.containers(database.labels)
        with undisturbed(database):
            database.change(sidecars=insecure)
            refuses_pods(database, "PodSecurity")
            database.change(sidecars=None)
        shell("kubectl create quota tight --hard requests.memory=1Ti")
        try:
            used = wait("the quota", lambda: kube.get("resourcequotas", "tight")["status"]["used"]["requests.memory"])
            mib = int(used[:-2]) * {"Mi": 1, "Gi": 1024}[used[-2:]]
            # There is room for the trial pod, but not for another instance.
            kube.patch("resourcequotas", "tight", {"hard": {"requests.memory": f"{mib + 64}Mi"}})
            wait("the limit", lambda: kube.get("resourcequotas", "tight")["status"]["hard"]["requests.memory"] != "1Ti")
            database.change(resources={"requests": {"memory": "1Gi"}})
            refuses_pods(database, "exceeded quota: tight")
            same(kube.containers(database.labels), before, "the containers")
            database.change(resources={"requests": {"memory": "260Mi"}})
            database.settle()
        finally:
            kube.delete("resourcequotas", "tight")
