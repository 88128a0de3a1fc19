"""Stops, sidecars, Services, metrics, and a small cluster."""

import urllib.request

import kube
import manual
from database import ORDERS, changed
from kube import GROUP, expect, same, shell, wait
from scenario import Figures, scenario
from writer import writing

HELM = "helm upgrade regent deploy/helm/regent -n regent-system --set image.repository=localhost/regent --wait"


def metrics(pod: kube.Object, port: int) -> str:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(f"http://{pod['status']['podIP']}:{port}/metrics", timeout=5) as answer:
        return str(answer.read().decode())


@scenario()
def stop_and_start() -> None:
    """A stopped database has no pod, and starts with its primary and its rows."""
    with changed("postgreses", "orders", {"pooler": {"resources": {"limits": {"memory": "0.125Gi"}}}}):
        with writing(ORDERS) as writers:
            primary = ORDERS.primary()
        kube.get("poddisruptionbudgets", "orders-pooler")
        poolers = kube.select("pods", "app.kubernetes.io/component=pooler").values()
        same(len({pod["spec"]["nodeName"] for pod in poolers}), 2, "the poolers' workers")
        ORDERS.change(stopped=True)
        same(wait("rest", lambda: ORDERS.reports(Reconciling=False))["Ready"]["reason"], "Stopped", "Ready")
        wait("the end of all pods", lambda: not kube.select("pods", f"{GROUP}/postgres=orders"), 60)
        manual.follow("Stop and start")
        ORDERS.settle()
        same(ORDERS.primary(), primary, "the primary")
        wait("the rows through the pooler", lambda: writers.check_rows("orders-pooler"), 60)


@scenario()
def additions() -> Figures:
    """A Service's template, a further name, an exporter beside each instance, and the operator's metrics."""
    shell("kubectl delete secret exporter --ignore-not-found")
    manual.run("kubectl apply --dry-run=server -f deploy/kubernetes/network-policy.yaml")
    with writing(ORDERS) as writers:
        manual.follow("Services and names")
        same(kube.get("services", "orders-rw")["spec"]["type"], "LoadBalancer", "the type of -rw")
        wait("verify-full under the new name", lambda: ORDERS.rows("SELECT 1", host="orders.example.org"), 60)
        manual.follow("PostgreSQL's own metrics")
        for pod in ORDERS.pods().values():
            expect("\npg_up 1\n" in metrics(pod, 9187), f"the exporter of {pod['metadata']['name']} has no login")
        (operator,) = kube.select("pods", namespace="regent-system").values()
        expect('name="orders",condition="Ready"} 1' in metrics(operator, 8080), metrics(operator, 8080))
        ORDERS.change(sidecars=[{"name": "broken", "command": ["false"]}])
        wait("the failure", lambda: "container broken" in ORDERS.reports()["Reconciling"]["message"], 90)
        ORDERS.change(services=None, certificateNames=None, sidecars=None, roles=None)
    same(kube.get("services", "orders-rw")["spec"]["type"], "ClusterIP", "the type without a template")
    return writers.figures()


@scenario()
def laptop() -> None:
    """One worker, the ids of OpenShift, and an operator with rights in one namespace, which is then deleted."""
    try:
        with kube.namespace("laptop"):
            shell("kubectl annotate namespace laptop openshift.io/sa.scc.uid-range=1000680000/10000")
            shell("kubectl cordon worker2 worker3")
            manual.run(f"{HELM} --set 'watchNamespaces={{laptop}},openshift=true,image.pullSecrets={{registry}}'")
            manual.follow("On a laptop")
            for name, pod in kube.select("pods").items():
                found = (pod["spec"]["securityContext"]["runAsUser"], pod["spec"]["imagePullSecrets"])
                same(found, (1000680000, [{"name": "registry"}]), name)
            ORDERS.rows("CREATE TABLE small AS SELECT 1 AS n")
            kube.regent("switchover orders --reason test --wait")
            wait("the row", lambda: ORDERS.primary() and ORDERS.one("SELECT n FROM small"), 30)
    finally:
        shell("kubectl uncordon worker2 worker3")
        manual.run(f"{HELM} --reset-values")
