"""Patroni as a contender: its smallest timeouts, quorum commit, and three members of etcd with their defaults."""

import json
import os
import secrets
import shutil
import subprocess
import sys
import urllib.request
from contextlib import suppress
from pathlib import Path
from signal import SIGKILL, SIGQUIT
from typing import Any

import psycopg
from cluster import AS_IN_A_LAB, HOST, OWNER, Cluster, free_ports, tls_settings, wait_for
from processes import send, tree
from psutil import Error, Process, wait_procs

WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def http(port: int, path: str, body: object = None) -> str:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://{HOST}:{port}{path}", data)
    with WITHOUT_PROXY.open(request, timeout=60) as answer:
        return str(answer.read().decode())


class Patroni(Cluster):
    def __init__(self, name: str, directory: Path, bin_dir: Path) -> None:
        super().__init__(name, directory, bin_dir)
        self.password = secrets.token_hex(12)
        self.started: dict[str, subprocess.Popen[bytes]] = {}
        ports = free_ports(12)
        self.ports, self.etcd_ports, self.peer_ports = ports[:3], ports[3:6], ports[6:9]
        self.api = dict(zip(self.ports, ports[9:], strict=True))

    def start(self, name: str, *words: str) -> None:
        with (self.directory / f"{name}.log").open("a") as log:
            self.started[name] = subprocess.Popen(
                words,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.directory,
                env={"PATH": os.environ["PATH"], "HOME": str(self.directory)},
                user=OWNER,
                group=OWNER,
                start_new_session=True,
            )

    def start_etcd(self) -> None:
        peers = {f"etcd{at}": f"http://{HOST}:{port}" for at, port in enumerate(self.peer_ports)}
        members = ",".join(f"{name}={url}" for name, url in peers.items())
        for (name, peer), port in zip(peers.items(), self.etcd_ports, strict=True):
            client = f"http://{HOST}:{port}"
            urls = [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
            urls += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
            self.start(name, "etcd", f"--name={name}", f"--initial-cluster={members}", *urls)
        wait_for("etcd", lambda: all("true" in http(port, "/health") for port in self.etcd_ports))

    def configuration(self, port: int, settings: dict[str, str]) -> dict[str, Any]:
        api, address = f"{HOST}:{self.api[port]}", f"{HOST}:{port}"
        return {
            "scope": "bench",
            "name": f"pg{port}",
            "restapi": {"listen": api, "connect_address": api},
            "etcd3": {"hosts": [f"{HOST}:{port}" for port in self.etcd_ports]},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": {
                    "ttl": 20,
                    "loop_wait": 1,
                    "retry_timeout": 3,
                    "synchronous_mode": "quorum",
                    "synchronous_mode_strict": True,
                    "synchronous_node_count": 1,
                    "postgresql": {"use_pg_rewind": True, "parameters": settings},
                },
                "initdb": ["data-checksums", {"locale": "C.UTF-8"}, {"wal-segsize": "4"}],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "bin_dir": str(self.bin_dir),
                "data_dir": f"{self.directory}/pg{port}",
                "pgpass": f"{self.directory}/pg{port}.pgpass",
                "basebackup": {"checkpoint": "fast"},
                "parameters": {"unix_socket_directories": str(self.directory)},
                "pg_hba": ["host all all all scram-sha-256", "hostssl replication all all scram-sha-256"],
                "authentication": {
                    "superuser": {"username": "postgres", "password": self.password},
                    "replication": {"username": "replication", "password": self.password},
                },
            },
        }

    def up(self, settings: dict[str, str]) -> None:
        self.directory.mkdir(mode=0o700)
        settings = AS_IN_A_LAB | settings | tls_settings(self.directory)
        for port in self.ports:
            (self.directory / f"pg{port}.yml").write_text(json.dumps(self.configuration(port, settings)))
        self.give_files_to_owner()
        self.start_etcd()
        self.heal()
        with self.superuser() as session:
            session.execute(f"CREATE USER app PASSWORD '{self.password}'")
            session.execute("CREATE DATABASE app OWNER app")

    def superuser(self) -> psycopg.Connection[tuple[Any, ...]]:
        dsn = self.dsn(*self.ports)
        return psycopg.connect(dsn, user="postgres", dbname="postgres", password=self.password, autocommit=True)

    def down(self) -> None:
        for child in self.started.values():
            if child.poll() is None:
                send(tree(Process(child.pid)), SIGKILL)
                child.wait()
        servers = []
        for port in self.ports:
            with suppress(OSError, ValueError, Error):
                servers.append(self.postmaster(port))
        send(servers, SIGQUIT)
        wait_procs(servers, timeout=10)
        shutil.rmtree(self.directory, ignore_errors=True)

    def postmaster(self, port: int) -> Process:
        data = self.directory / f"pg{port}"
        process = Process(int((data / "postmaster.pid").read_text().partition("\n")[0]))
        if not data.samefile(process.cwd()):
            raise ProcessLookupError(f"the pid file in {data} is stale")
        return process

    def coordinators(self) -> list[Process]:
        return [Process(child.pid) for name, child in self.started.items() if name.startswith("etcd")]

    def manager(self, port: int) -> Process:
        return Process(self.started[f"pg{port}"].pid)

    def host(self, port: int) -> list[Process]:
        return tree(self.manager(port)) + tree(self.postmaster(port))

    def switch_over(self, port: int) -> None:
        http(self.api[port], "/switchover", {"leader": f"pg{port}"})

    def heal(self) -> None:
        for name in (f"pg{port}" for port in self.ports):
            if name not in self.started or self.started[name].poll() is not None:
                self.start(name, str(Path(sys.executable).with_name("patroni")), f"{name}.yml")
        wait_for("two standbys in Patroni's quorum", self.is_redundant, 0.5)

    def is_redundant(self) -> bool:
        with self.superuser() as session:
            standbys = session.execute("SELECT state, sync_state FROM pg_stat_replication").fetchall()
            names = session.execute("SHOW synchronous_standby_names").fetchall()[0][0]
        return standbys == [("streaming", "quorum")] * 2 and names.startswith("ANY 1 ") and "," in names
