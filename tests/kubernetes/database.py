"""One `Postgres` as its user sees it: through the resource, the Secret and the Services."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any

import kube
import psycopg2
from kube import GROUP, Object, expect, same, wait

FINISHED = {"Ready": True, "Reconciling": False, "Stalled": False}


@dataclass(frozen=True)
class Database:
    name: str

    @property
    def labels(self) -> str:
        return f"{GROUP}/postgres={self.name},{GROUP}/instance"

    def status(self) -> Any:
        return kube.get("postgreses", self.name)["status"]

    def change(self, **spec: object) -> None:
        kube.patch("postgreses", self.name, spec)

    def reports(self, **wanted: bool) -> dict[str, Object]:
        return kube.reports("postgreses", self.name, **wanted)

    def pods(self) -> dict[str, Object]:
        """By the name of the instance."""
        return {it["metadata"]["labels"][f"{GROUP}/instance"]: it for it in kube.select("pods", self.labels).values()}

    def worker(self, instance: str) -> str:
        return str(self.pods()[instance]["spec"]["nodeName"])

    def login(self) -> dict[str, str]:
        secret = kube.secret(f"{self.name}-app")
        login = {"user": secret["username"], "password": secret["password"], "dbname": secret["dbname"]}
        return login | {"port": secret["port"], "sslmode": "require", "gssencmode": "disable"}

    def rows(self, query: str, service: str = "", **other: str) -> list[Any]:
        """Asks as the application, by default through `-rw`. It verifies the server by the authority in the Secret."""
        service = service or f"{self.name}-rw"
        authority = kube.HOME / f".{kube.NAMESPACE[-1]}.{self.name}.crt"
        authority.write_text(kube.secret(f"{self.name}-app")["ca.crt"])
        login = self.login() | {"sslmode": "verify-full", "sslrootcert": str(authority)}
        place = {"host": f"{service}.{kube.NAMESPACE[-1]}.svc", "hostaddr": kube.address(service)}
        with closing(psycopg2.connect(**login | place | other, connect_timeout=2, tcp_user_timeout=5000)) as link:
            link.autocommit = True
            cursor = link.cursor()
            cursor.execute(query)
            return [row[0] for row in cursor] if cursor.description else []

    def one(self, query: str, service: str = "") -> Any:
        return self.rows(query, service)[0]

    def everywhere(self, query: str) -> set[Any]:
        return {self.one(query, instance) for instance in self.pods()}

    def primary(self) -> str:
        """The instance that answers at `-rw`."""
        server = self.one("SELECT host(inet_server_addr()) WHERE NOT pg_is_in_recovery()")
        return {pod["status"].get("podIP"): name for name, pod in self.pods().items()}[server]

    def standbys(self) -> list[str]:
        return sorted(self.pods().keys() - {self.primary()})

    def is_whole(self) -> bool:
        count = kube.get("postgreses", self.name)["spec"]["instances"]
        self.reports(**FINISHED, **({"Protected": True} if count > 2 else {}))
        kube.reports("coordinators", "regent", **FINISHED, Protected=True)
        same(self.status()["ready"], f"{count}/{count}", "ready instances")
        same(len(self.pods()), count, "pods")
        for name, pod in kube.select("pods", f"{GROUP}/coordinator").items():
            if pod["metadata"]["labels"].get(f"{GROUP}/postgres", self.name) == self.name:
                expect("deletionTimestamp" not in pod["metadata"], f"{name} is being deleted")
                expect(kube.conditions(pod)["Ready"]["status"] == "True", f"{name} is not ready")
        same(self.status()["primary"], self.primary(), "the primary in the status")
        own = "SELECT count(*) FROM pg_stat_replication WHERE usename = 'regent_replication'"
        same(self.one(own), count - 1, "standbys that stream")
        return self.everywhere("SELECT 1") == {1}

    def settle(self, within: float = 180) -> None:
        wait(f"{self.name} to be whole", self.is_whole, within, every=0.7)

    def create(self, **spec: object) -> None:
        small = {"storage": {"size": "1Gi"}, "resources": {"requests": {"cpu": "100m"}}}
        head = {"apiVersion": f"{GROUP}/v1alpha1", "kind": "Postgres", "metadata": {"name": self.name}}
        kube.call("POST", "postgreses", "?fieldValidation=Strict", head | {"spec": small | spec})

    def remove(self) -> None:
        """With its data."""
        kube.shell(f"""kubectl delete postgres {self.name} --ignore-not-found --timeout 120s
            said=$(kubectl exec deploy/regent-cli -- regent services delete {self.name} --yes 2>&1) ||
              [[ $said = *"does not exist"* ]] || {{ echo "$said" && false; }}
            kubectl delete pvc,secret -l {GROUP}/postgres={self.name} --timeout 120s""")


ORDERS = Database("orders")


@contextmanager
def changed(kind: str, name: str, spec: Object) -> Iterator[None]:
    """Changes a resource for a while."""

    def undo(old: Any, new: Any) -> Any:
        is_nested = isinstance(old, dict) and isinstance(new, dict)
        return {key: undo(old.get(key), value) for key, value in new.items()} if is_nested else old

    before = undo(kube.get(kind, name)["spec"], spec)
    kube.patch(kind, name, spec)
    try:
        yield
    finally:
        kube.patch(kind, name, before)


def scale_operator(replicas: int) -> None:
    kube.patch("deployments", "regent-operator", {"replicas": replicas}, "regent-system")
    wait(f"{replicas} pods of the operator", lambda: len(kube.select("pods", namespace="regent-system")) == replicas)


@contextmanager
def operator_away() -> Iterator[None]:
    try:
        scale_operator(0)
        yield
    finally:
        scale_operator(1)


@contextmanager
def temporary(name: str, **spec: object) -> Iterator[Database]:
    """Another database, which is removed with its data. A failure carries its events, because its pods go with it."""
    database = Database(name)
    database.create(**spec)
    try:
        yield database
    except kube.Failed as error:
        raise kube.Failed(f"{error}\n{kube.events(name)}") from error
    finally:
        database.remove()
