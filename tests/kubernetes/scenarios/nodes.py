"""The life of the Coordinator under a database that takes writes."""

import json
import signal
from typing import Any

import kube
from database import ORDERS, changed
from kube import GROUP, expect, same, shell, wait
from scenario import scenario
from writer import undisturbed

CLAIMS = "persistentvolumeclaims"
NODES = f"{GROUP}/coordinator=regent,{GROUP}/node"


def status() -> Any:
    return kube.get("coordinators", "regent")["status"]


def voters() -> set[int]:
    """As the nodes list them."""
    return {int(it["id"]) for it in json.loads(kube.regent("members list -o json"))["members"] if it["voter"]}


@scenario()
def five_nodes() -> None:
    """Up to five nodes and back. The first three stay members."""
    before = voters()
    with undisturbed(ORDERS):
        with changed("coordinators", "regent", {"nodes": 5, "podTemplate": {"affinity": {"podAntiAffinity": {}}}}):
            wait("five nodes", lambda: status()["readyNodes"] == "5/5", 240, every=1)
            same(len(voters() - before), 2, "new voters")
        ORDERS.settle(300)
    same((voters(), len(kube.select("services", NODES))), (before, 3), "voters and Services")


@scenario()
def node_returns_empty() -> None:
    """The first node restarts on an emptied volume. It begins no cluster; a new member replaces it."""
    before, node = status()["clusterId"], status()["nodes"][0]
    data = kube.volume(node["claim"]) / "node"
    with undisturbed(ORDERS):
        pids = kube.processes(kube.get("pods", "regent-1-0"), "node")
        data.rename(data.with_name("lost"))
        kube.signal_all(pids, signal.SIGKILL)
        wait("a new member", lambda: status()["nodes"][0]["id"] != node["id"] and ORDERS.is_whole(), 240, every=1)
    expect(node["id"] not in voters(), "the emptied node still votes")
    same(status()["clusterId"], before, "the cluster")
    expect(f"{GROUP}/retired" in kube.get(CLAIMS, node["claim"])["metadata"]["annotations"], "the claim is not marked")


@scenario()
def coordinator_returns() -> None:
    """A Coordinator in use is deleted only on purpose. It finds its cluster again, also without its Services."""
    old, before = kube.get("coordinators", "regent"), voters()
    with undisturbed(ORDERS):
        said = shell("! kubectl delete coordinator regent --cascade=foreground --wait=false 2>&1")
        expect("databases use this Coordinator" in said, said)
        kube.patch("coordinators", "regent", {"paused": True})
        shell(f"kubectl delete coordinator regent && kubectl delete services -l {NODES}")
        wait("the end of the nodes", lambda: not kube.select("pods", NODES))
        kube.call("POST", "coordinators", "", old | {"metadata": {"name": "regent"}, "status": None})
        ORDERS.settle()
    same((status()["clusterId"], voters()), (old["status"]["clusterId"], before), "the cluster")


@scenario()
def users() -> None:
    """An approver gets a pod with only that role, until the identity is revoked."""

    def ann(arguments: str) -> str:
        return shell(f"kubectl exec deploy/regent-cli-ann -- regent {arguments} >/dev/null && echo yes || echo no")

    with changed("coordinators", "regent", {"users": [{"name": "ann", "role": "approver"}]}):
        ORDERS.settle()
        same([ann("approvals list"), ann("audit list")], ["yes\n", "no\n"], "the rights of an approver")
        with changed("coordinators", "regent", {"certificates": {"revoked": ["approver/ann"]}}):
            wait("the refusal", lambda: ann("approvals list") == "no\n", 150, every=5)
    wait("the end of the Secret", lambda: "regent-cli-ann-tls" not in kube.select("secrets"))
