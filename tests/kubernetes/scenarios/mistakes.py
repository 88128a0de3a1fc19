"""Mistakes that must be taken back."""

import kube
from database import ORDERS, temporary
from kube import expect, same, shell, wait
from scenario import scenario
from writer import writing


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
