"""What people and other objects of the namespace do to a database."""

import kube
from database import ORDERS, operator_away, temporary
from kube import expect, same, shell, wait
from scenario import Figures, scenario
from writer import writing


@scenario()
def passwords_deleted() -> Figures:
    """The Secret with the passwords is deleted while the operator is away. Pods still start, and it returns."""
    before, content = kube.get("secrets", "orders-passwords")["metadata"]["uid"], kube.secret("orders-passwords")
    with writing(ORDERS) as writers:
        standby = ORDERS.standbys()[0]
        with operator_away():
            kube.delete("secrets", "orders-passwords")
            shell(f"kubectl delete pod {standby}-0")
            wait("a login at the new pod", lambda: ORDERS.one("SELECT 1", standby), 60)
        wait("a new Secret", lambda: kube.get("secrets", "orders-passwords")["metadata"]["uid"] != before, 40)
    same(kube.secret("orders-passwords"), content, "the passwords")
    return writers.figures()


@scenario()
def foreign_claim() -> None:
    """A claim with an instance's name is not taken over, and a condition names it."""
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    kube.call("POST", "persistentvolumeclaims", "", {"metadata": {"name": "shop-1"}, "spec": spec})
    with temporary("shop", instances=1, policy={"mode": "lease"}) as database:
        said = wait("Stalled", lambda: database.reports(Stalled=True), 30)["Stalled"]["message"]
        expect("shop-1 belongs to something else" in said, said)
        kube.delete("persistentvolumeclaims", "shop-1")
        database.settle()


@scenario()
def quota() -> None:
    """A quota refuses a new pod of the command line. A condition says so until a LimitRange gives limits."""
    limits = {"limits": [{"type": "Container", "default": {"memory": "1Gi"}}]}
    shell("kubectl create quota limits --hard limits.memory=100Gi")
    try:
        wait("the quota's status", lambda: kube.get("resourcequotas", "limits")["status"]["used"], 30)
        shell("kubectl delete pod -l app.kubernetes.io/component=cli")
        said = wait("Stalled", lambda: kube.reports("coordinators", "regent", Stalled=True), 30)["Stalled"]["message"]
        expect("limits.memory" in said and "LimitRange" in said, said)
        kube.call("POST", "limitranges", "", {"metadata": {"name": "limits"}, "spec": limits})
        ORDERS.settle()
    finally:
        shell("kubectl delete quota,limitrange limits --ignore-not-found")
