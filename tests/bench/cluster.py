"""What the measurements need of a contender: three coordinators, and three instances with their managers."""

import os
import random
import shutil
import socket
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from signal import SIGCONT, SIGSTOP
from typing import Any

import psycopg
from processes import send
from psutil import NoSuchProcess, Process

HOST = "127.0.0.1"
# Each fault and each measurement at rest follows so many undisturbed seconds. Regent's agents rest by then.
UNDISTURBED_S = 7
# A rewind or a clone of the loaded database fits into this time.
PATIENCE_S = 120
BEGAN_AT = time.monotonic()
OWNER = "postgres" if os.geteuid() == 0 else None
# A lab of Regent has these settings, so the other contenders get them too.
AS_IN_A_LAB = {
    "max_replication_slots": "20",
    "max_wal_senders": "20",
    "ssl": "on",
    "wal_keep_size": "256MB",
    "wal_log_hints": "on",
    "wal_receiver_status_interval": "1s",
    "wal_retrieve_retry_interval": "100ms",
}


class Failed(Exception):
    """A measurement has no result, or has seen a broken promise."""


def say(text: str) -> None:
    print(f"{time.monotonic() - BEGAN_AT:4.0f} s  {text}", file=sys.stderr, flush=True)


def run(*words: object) -> str:
    done = subprocess.run([str(word) for word in words], capture_output=True, text=True, stdin=subprocess.DEVNULL)
    if done.returncode:
        raise Failed(f"{' '.join(done.args[:3])} failed: {done.stderr[-2000:] or done.stdout[-2000:]}")
    return done.stdout


def wait_for(what: str, holds: Callable[[], object], every_s: float = 0.2) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        with suppress(OSError, psycopg.OperationalError):
            if holds():
                return
        time.sleep(every_s)
    raise Failed(f"waited {PATIENCE_S} s for {what}")


def free_ports(count: int) -> list[int]:
    """These are below the ports of outgoing connections, which could take the port of a killed server."""
    found: set[int] = set()
    while len(found) < count:
        with socket.socket() as probe, suppress(OSError):
            probe.bind((HOST, random.randrange(12_000, 20_000)))
            found.add(probe.getsockname()[1])
    return sorted(found)


def tls_settings(directory: Path) -> dict[str, str]:
    """Creates a self-signed certificate in the directory, and returns the settings with which PostgreSQL uses it."""
    key, cert = directory / "server.key", directory / "server.crt"
    curve = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    run("openssl", "req", "-x509", *curve, "-nodes", "-subj", "/CN=bench", "-keyout", key, "-out", cert)
    return {"ssl_cert_file": str(cert), "ssl_key_file": str(key)}


class Cluster(ABC):
    """The port of its PostgreSQL names an instance."""

    # A contender without a manager takes part only in switchovers.
    has_manager = True

    def __init__(self, name: str, directory: Path, bin_dir: Path) -> None:
        self.name, self.directory, self.bin_dir = name, directory, bin_dir
        self.ports: list[int] = []
        self.password = ""

    @abstractmethod
    def up(self, settings: dict[str, str]) -> None:
        """Starts everything, with these settings of PostgreSQL, and with a user and a database `app`."""

    @abstractmethod
    def down(self) -> None:
        """Ends whatever `up` has started, even if `up` has failed."""

    @abstractmethod
    def coordinators(self) -> list[Process]: ...

    @abstractmethod
    def manager(self, port: int) -> Process: ...

    @abstractmethod
    def host(self, port: int) -> list[Process]:
        """All processes of an instance: its manager first, and parents before their children."""

    @abstractmethod
    def switch_over(self, port: int) -> None:
        """Asks for another primary than this one."""

    @abstractmethod
    def heal(self) -> None:
        """Starts dead managers, and waits until both standbys stream and are in the quorum."""

    def give_files_to_owner(self) -> None:
        if OWNER:
            for path in [*self.directory.iterdir(), self.directory]:
                shutil.chown(path, OWNER, OWNER)

    def groups(self) -> dict[str, list[Process]]:
        groups: dict[str, list[Process]] = {"coordinators": self.coordinators(), "managers": [], "PostgreSQL": []}
        for port in self.ports:
            for process in self.host(port):
                with suppress(NoSuchProcess):
                    groups["PostgreSQL" if process.name() == "postgres" else "managers"].append(process)
        return groups

    @contextmanager
    def unmanaged(self) -> Iterator[None]:
        """The same servers with the same caches, while managers and coordinators are frozen."""
        frozen = [self.manager(port) for port in self.ports] + self.coordinators()
        try:
            send(frozen, SIGSTOP)
            yield
        finally:
            send(frozen[::-1], SIGCONT)

    def dsn(self, *ports: int) -> str:
        return (
            f"host={','.join(HOST for _ in ports)} port={','.join(map(str, ports))} user=app dbname=app "
            "sslmode=disable gssencmode=disable target_session_attrs=read-write"
        )

    def connect(self, *ports: int) -> psycopg.Connection[tuple[Any, ...]]:
        """Opens a session with the primary, if it is one of these instances. The default is all instances."""
        dsn = self.dsn(*(ports or self.ports))
        return psycopg.connect(dsn, password=self.password, autocommit=True, connect_timeout=5)

    def sql(self, text: str) -> list[tuple[Any, ...]]:
        with self.connect() as session:
            cursor = session.execute(text)
            return cursor.fetchall() if cursor.description else []

    def primary(self) -> int:
        return int(self.sql("SHOW port")[0][0])
