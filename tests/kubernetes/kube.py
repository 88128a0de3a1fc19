"""The cluster as the scenarios see it: its API, the client's shell, and waiting.

This process runs in the client's network (`cluster attach`), without the cluster's DNS. It polls the API itself,
because a kubectl for each look would take the processor from what is measured.
"""

import base64
import json
import os
import ssl
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import cache
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote

import psycopg2

ROOT = Path(__file__).resolve().parents[2]
CLUSTER = str(ROOT / "tests/kubernetes/cluster")
DISKS = Path(os.environ.get("REGENT_CLUSTER_DIR", "/dev/shm/regent-cluster"))
HOME = DISKS / "home"
GROUP = "regent.example.org"
WORKERS = ("worker1", "worker2", "worker3")
APIS = {
    "postgreses": f"apis/{GROUP}/v1alpha1",
    "coordinators": f"apis/{GROUP}/v1alpha1",
    "endpointslices": "apis/discovery.k8s.io/v1",
    "deployments": "apis/apps/v1",
    "poddisruptionbudgets": "apis/policy/v1",
}
Object = dict[str, Any]
T = TypeVar("T")
# The namespace of each call that names none.
NAMESPACE = ["default"]


class Failed(Exception):
    """The product did not do what a scenario expects."""


def expect(is_true: object, otherwise: object) -> None:
    if not is_true:
        raise Failed(otherwise)


def same(found: object, wanted: object, what: str) -> None:
    expect(found == wanted, f"{what}: {found!r} instead of {wanted!r}")


def say(text: str) -> None:
    print(time.strftime("%T"), text, flush=True)


def wait(what: str, look: Callable[[], T | None], within: float = 120, every: float = 0.3) -> T:
    """Returns the first result that is not empty. Until then, objects may be missing and servers may be down."""
    end = time.monotonic() + within
    while True:
        try:
            if found := look():
                return found
            last = repr(found)
        except (Failed, LookupError, OSError, psycopg2.Error) as error:
            last = f"{type(error).__name__}: {error}"
        expect(time.monotonic() < end, f"waited {within:.0f} s for {what}; {last}")
        time.sleep(every)


def cluster(*arguments: str, stdin: str = "", within: float = 300) -> str:
    done = subprocess.run([CLUSTER, *arguments], input=stdin, capture_output=True, text=True, timeout=within, cwd=HOME)
    expect(done.returncode == 0, f"{' '.join(arguments)}: {done.stdout[-2000:]}{done.stderr[-2000:]}")
    return done.stdout


def prelude() -> str:
    """Makes kubectl use the present namespace."""
    return f'kubectl() {{ command kubectl --namespace {NAMESPACE[-1]} "$@"; }}'


@contextmanager
def namespace(name: str) -> Iterator[None]:
    """Works in a new namespace. After a failure it stays, for the evidence and until the next scenario begins."""
    shell(f"kubectl delete namespace {name} --ignore-not-found && kubectl create namespace {name}")
    NAMESPACE.append(name)
    try:
        yield
    finally:
        NAMESPACE.pop()
    shell(f"kubectl delete namespace {name} --timeout 200s")


def shell(line: str, stdin: str = "") -> str:
    """Runs a command line on the client."""
    return cluster("in", "client", "bash", "-euo", "pipefail", "-c", f"{prelude()}\n{line}", stdin=stdin)


def regent(arguments: str) -> str:
    return shell(f"kubectl exec deploy/regent-cli -- regent {arguments}")


@cache
def credentials() -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=DISKS / "pki/ca.crt")
    context.load_cert_chain(DISKS / "pki/admin.crt", DISKS / "pki/admin.key")
    return context


def send(method: str, kind: str, rest: str, body: Object | None = None, namespace: str = "") -> HTTPSConnection:
    scope = "" if kind in ("nodes", "persistentvolumes") else f"/namespaces/{namespace or NAMESPACE[-1]}"
    media = "application/merge-patch+json" if method == "PATCH" else "application/json"
    link = HTTPSConnection("10.77.0.1", 6443, context=credentials(), timeout=120)
    path = f"/{APIS.get(kind, 'api/v1')}{scope}/{kind}{rest}"
    link.request(method, path, json.dumps(body) if body else None, {"Content-Type": media})
    return link


def call(method: str, kind: str, rest: str, body: Object | None = None, namespace: str = "") -> str:
    with closing(send(method, kind, rest, body, namespace)) as link:
        answer = link.getresponse()
        text = answer.read().decode(errors="replace")
    if answer.status >= 300:
        raise Failed(json.loads(text)["message"] if text.startswith("{") else text)
    return text


def get(kind: str, name: str) -> Any:
    return json.loads(call("GET", kind, f"/{name}"))


def select(kind: str, labels: str = "", namespace: str = "") -> dict[str, Object]:
    found = json.loads(call("GET", kind, f"?labelSelector={quote(labels)}", namespace=namespace))
    return {item["metadata"]["name"]: item for item in found["items"]}


def patch(kind: str, name: str, spec: Object, namespace: str = "") -> None:
    call("PATCH", kind, f"/{name}?fieldValidation=Strict", {"spec": spec}, namespace)


def delete(kind: str, name: str) -> None:
    call("DELETE", kind, f"/{name}")


def log(pod: str, container: str) -> str:
    return call("GET", "pods", f"/{pod}/log?container={container}")


def secret(name: str) -> dict[str, str]:
    return {key: base64.b64decode(value).decode() for key, value in get("secrets", name)["data"].items()}


def address(service: str) -> str:
    return str(get("services", service)["spec"]["clusterIP"])


def conditions(resource: Object) -> dict[str, Object]:
    return {condition["type"]: condition for condition in resource["status"]["conditions"]}


def reports(kind: str, name: str, **wanted: bool) -> dict[str, Object]:
    """The conditions of a resource. It fails unless they are of the current spec, and have the wanted values."""
    resource = get(kind, name)
    same(resource["status"]["observedGeneration"], resource["metadata"]["generation"], "observedGeneration")
    found = conditions(resource)
    for condition, value in wanted.items():
        expect(found[condition]["status"] == str(value), f"{name}: {found[condition]}")
    return found


def containers(labels: str = "") -> set[tuple[str, str, str]]:
    """Differs after any restart of a container, and after any new pod."""
    return {
        (name, container["name"], container.get("containerID", ""))
        for name, pod in select("pods", labels).items()
        for container in pod["status"].get("containerStatuses", [])
    }


def volume(claim: str) -> Path:
    name = get("persistentvolumeclaims", claim)["spec"]["volumeName"]
    return Path(get("persistentvolumes", name)["spec"]["local"]["path"])


def processes(pod: Object, container: str = "") -> dict[int, str]:
    """The pids on the host, and the names, of what runs in a pod. They come from the pod's cgroup in this cluster."""
    lines = (DISKS / "cgroups").read_text().splitlines()
    worker = Path(next(line for line in lines if " freezer " in line).split()[2], pod["spec"]["nodeName"])
    statuses = {status["name"]: status for status in pod["status"]["containerStatuses"]}
    which = statuses[container]["containerID"].rpartition("/")[2] if container else "*"
    files = worker.glob(f"kubepods/**/pod{pod['metadata']['uid']}/{which}/cgroup.procs")
    found = {}
    for pid in (pid for file in files for pid in file.read_text().split()):
        with suppress(OSError):
            found[int(pid)] = Path(f"/proc/{pid}/comm").read_text().strip()
    return found


def signal_all(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def events(name: str) -> list[str]:
    about = (event for event in select("events").values() if event["involvedObject"]["name"] == name)
    return [f"{event['reason']}: {event.get('message')}" for event in about]
