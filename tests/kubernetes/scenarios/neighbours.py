"""What people and other objects of the namespace do to a database."""

import json
from collections.abc import Iterator
from contextlib import contextmanager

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


@contextmanager
def creation_denied(secret: str) -> Iterator[None]:
    """The API server refuses to create a Secret of this name."""
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["secrets"]}
    check = {"expression": f"object.metadata.name != '{secret}'", "message": "denied by the test"}
    specs = {
        "ValidatingAdmissionPolicy": {"matchConstraints": {"resourceRules": [rule]}, "validations": [check]},
        "ValidatingAdmissionPolicyBinding": {"policyName": secret, "validationActions": ["Deny"]},
    }
    try:
        for kind, spec in specs.items():
            head = {"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": secret}}
            shell(f"kubectl create -f - <<'END'\n{json.dumps(head | {'spec': spec})}\nEND")
        attempt = f"kubectl create secret generic {secret} --dry-run=server 2>&1 || true"
        wait("the policy", lambda: check["message"] in shell(attempt), 30)
        yield
    finally:
        shell(f"kubectl delete --ignore-not-found {','.join(specs)} {secret}")


@scenario()
def passwords_interrupted() -> None:
    """Each request of the Secret's restoration fails for a while, and the operator ends between them."""
    content = kube.secret("orders-passwords")
    with creation_denied("orders-passwords"):
        with creation_denied("orders-passwords-spare"):
            kube.delete("secrets", "orders-passwords")
            said = wait("Stalled", lambda: ORDERS.reports(Stalled=True), 40)["Stalled"]["message"]
            expect("orders-passwords-spare" in said, said)
            same(kube.secret("orders-passwords"), content, "the passwords without a spare")
        wait("the end of the old Secret", lambda: "orders-passwords" not in kube.select("secrets"), 40)
        with operator_away():
            pass
    same(wait("a new Secret", lambda: kube.secret("orders-passwords"), 60), content, "the passwords")
    wait("the end of the spare", lambda: "orders-passwords-spare" not in kube.select("secrets"), 20)


@scenario()
def foreign_claim() -> None:
    """A claim with an instance's name is not taken over, and a condition names it."""
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    kube.call("POST", "persistentvolumeclaims", "", {"metadata": {"name": "shop-1"}, "spec": spec})
    with temporary("shop", instances=1, policy={"mode": "lease"}) as database:
        said = wait("Stalled", lambda: database.reports(Stalled=True), 30)["Stalled"]["message"]
        expect("shop-1 already exists and belongs to another resource" in said, said)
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
