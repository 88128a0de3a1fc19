"""Brings Patroni and Regent into the same states, and compares what check_patroni and HAProxy make of each."""

import csv
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP

from bench import choose_postgres, regent_binary
from cluster import HOST, Cluster, run, say, wait_for
from patroni_cluster import WITHOUT_PROXY, Patroni
from processes import send
from regent_cluster import Regent

# Patroni shows a change after one or two of its loops, and Regent finds a pending restart within 5 s.
SETTLE_S = 6
OF_CLUSTER = [
    "cluster_has_leader",
    "cluster_has_replica -w 2: -c 1: --max-lag 8MB",
    "cluster_has_replica --sync-critical 1:",
    "cluster_has_scheduled_action",
    "cluster_is_in_maintenance",
    "cluster_node_count -c 3:",
    "cluster_node_count --healthy-warning 3: --healthy-critical 2:",
]
OF_NODE = [
    "node_is_alive",
    "node_is_leader",
    "node_is_leader --is-standby-leader",
    "node_is_pending_restart",
    "node_is_primary",
    "node_is_replica",
    "node_is_replica --max-lag 8MB",
    "node_is_replica --is-async",
    "node_tl_has_changed --timeline 1",
]
ROLES = ["first primary", "standby", "other standby"]
Answers = dict[str, object]


class Contender:
    """A cluster, with its instances in the order of ROLES."""

    def __init__(self, cluster: Cluster, api: dict[int, int], options: list[str]) -> None:
        self.cluster, self.api, self.options = cluster, api, options
        primary = cluster.primary()
        self.ports = sorted(cluster.ports, key=lambda port: port != primary)

    def check(self, port: int, words: str) -> subprocess.Popen[bytes]:
        url = f"{'https' if self.options else 'http'}://{HOST}:{self.api[port]}"
        line = [str(Path(sys.executable).with_name("check_patroni")), "-e", url, *self.options, *words.split()]
        return subprocess.Popen(line, stdout=subprocess.DEVNULL, env={})

    def chosen(self, work: Path) -> Answers:
        path = work / "haproxy"
        names = {"SOCKET": str(path)}
        for at, port in enumerate(self.ports):
            names |= {f"SERVER{at}": f"{HOST}:{port}", f"API{at}": str(self.api[port])}
        program = shutil.which("haproxy") or "/usr/sbin/haproxy"
        with subprocess.Popen([program, "-q", "-f", Path(__file__).with_name("haproxy.cfg")], env=names) as proxy:
            try:
                time.sleep(2)
                with socket.socket(socket.AF_UNIX) as stats:
                    stats.connect(str(path))
                    stats.sendall(b"show stat\n")
                    rows = [row for row in csv.DictReader(stats.makefile()) if row["svname"].startswith("pg")]
            finally:
                proxy.kill()
        return {f"HAProxy's {row['# pxname']}, {ROLES[int(row['svname'][2])]}": row["status"] for row in rows}

    def answers(self, work: Path) -> Answers:
        time.sleep(SETTLE_S)
        found = self.chosen(work)
        for role, port in zip(ROLES, self.ports, strict=True):
            checks = {f"{words}, {role}": self.check(port, words) for words in OF_CLUSTER + OF_NODE}
            found |= {name: check.wait() for name, check in checks.items()}
        return found

    def change(self, of_patroni: tuple[str, str, object], of_regent: str) -> str:
        if isinstance(self.cluster, Regent):
            return self.cluster.lab("exec", "--", *of_regent.split(), "--reason", "test", "-o", "json")
        method, path, body = of_patroni
        url = f"http://{HOST}:{self.api[self.ports[0]]}{path}"
        WITHOUT_PROXY.open(urllib.request.Request(url, json.dumps(body).encode(), method=method)).close()
        return ""

    @contextmanager
    def healthy(self) -> Iterator[None]:
        yield

    @contextmanager
    def paused(self) -> Iterator[None]:
        self.change(("PATCH", "/config", {"pause": True}), "pause orders")
        yield
        self.change(("PATCH", "/config", {"pause": None}), "resume orders")

    def set_buffers(self, size: str) -> None:
        if isinstance(self.cluster, Regent):
            for instance in self.cluster.made["instances"]:
                with Path(instance["data_dir"], "postgresql.conf").open("a") as file:
                    file.write(f"shared_buffers = {size}\n")
        self.change(("PATCH", "/config", {"postgresql": {"parameters": {"shared_buffers": size}}}), "reload orders")

    @contextmanager
    def restart_pending(self) -> Iterator[None]:
        before = self.cluster.sql("SHOW shared_buffers")[0][0]
        self.set_buffers("77MB")
        yield
        self.set_buffers(before)

    @contextmanager
    def switchover_scheduled(self) -> Iterator[None]:
        order = {"leader": f"pg{self.ports[0]}", "scheduled_at": (datetime.now(UTC) + timedelta(hours=1)).isoformat()}
        said = self.change(("POST", "/switchover", order), "switchover orders --at +1h")
        yield
        window = json.loads(said)["windows"][0]["id"] if said else ""
        self.change(("DELETE", "/switchover", {}), f"maintenance remove {window}")

    @contextmanager
    def standby_lagging(self) -> Iterator[None]:
        replay = [it for it in self.cluster.host(self.ports[2]) if " startup " in " ".join(it.cmdline())]
        send(replay, SIGSTOP)
        try:
            self.cluster.sql("CREATE TABLE bulk AS SELECT repeat('x', 200) FROM generate_series(1, 100000)")
            yield
        finally:
            send(replay, SIGCONT)
        self.cluster.heal()

    @contextmanager
    def primary_dead(self) -> Iterator[None]:
        send(self.cluster.host(self.ports[0]), SIGKILL)
        wait_for("a failover", lambda: self.cluster.sql("CREATE TABLE IF NOT EXISTS after ()") == [])
        self.ports[1:] = sorted(self.ports[1:], key=lambda port: port != self.cluster.primary())
        yield


def with_tls(regent: Regent) -> Contender:
    """Gives the agents' ports the certificates of their PostgreSQL."""
    for port, instance in zip(regent.ports, regent.made["instances"], strict=True):
        with (regent.directory / instance["id"] / "agent.toml").open("a") as file:
            file.write('[http.tls]\ncert = "server.crt"\nkey = "server.key"\n')
        send([regent.manager(port)], SIGKILL)
        time.sleep(0.2)
        regent.heal()
    api = {it["port"]: int(it["http"].rpartition(":")[2]) for it in regent.made["instances"]}
    return Contender(regent, api, ["--ca_file", str(regent.directory / "pki/bundle.crt")])


def live(cluster: Cluster, ready: Callable[[], Contender], work: Path) -> dict[str, Answers]:
    found = {}
    try:
        cluster.up({})
        it = ready()
        for state in (it.healthy, it.paused, it.restart_pending, it.switchover_scheduled, it.standby_lagging,
                      it.primary_dead):  # fmt: skip
            name = state.__name__.replace("_", " ")
            say(f"{cluster.name}: {name}")
            with state():
                found[name] = it.answers(work)
    finally:
        cluster.down()
    return found


def main() -> int:
    with tempfile.TemporaryDirectory(prefix="regent-tools-") as name:
        work, bin_dir = Path(name), choose_postgres()
        os.chmod(work, 0o711)
        regent = Regent("Regent", work / "regent", bin_dir, regent_binary())
        patroni = Patroni("Patroni", work / "patroni", bin_dir)
        ours = live(regent, lambda: with_tls(regent), work)
        theirs = live(patroni, lambda: Contender(patroni, patroni.api, []), work)
    print(run(Path(sys.executable).with_name("patroni"), "--version").strip())
    has_failed = False
    for state, wanted in theirs.items():
        others = [name for name in wanted if ours[state][name] != wanted[name]]
        moved = sum(wanted[name] != theirs["healthy"][name] for name in wanted)
        print(f"{state}: {len(wanted) - len(others)} of {len(wanted)} answers agree; the state changes {moved}")
        for name in others:
            print(f"  {name}: {wanted[name]} for Patroni, {ours[state][name]} for Regent")
        has_failed |= bool(others) or (state != "healthy" and not moved)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
