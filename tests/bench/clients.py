"""The clients of the part `load`. Both know which of their commits were acknowledged, and when, by the wall clock."""

import hashlib
import hmac
import itertools
import os
import random
import subprocess
import threading
import time
from base64 import b64encode
from collections import Counter
from contextlib import suppress
from signal import SIGALRM
from typing import NamedTuple

import psycopg
from cluster import Cluster, Failed, wait_for

# The pace of the writer of `regent bench failover`.
EVERY_S = 0.005
# The mean pause of an eager client between two attempts.
RETRY_S = 0.1
RUN_NUMBERS = itertools.count(1)


def initialise(cluster: Cluster, scale: int) -> None:
    pgbench = cluster.bin_dir / "pgbench"
    words = [str(pgbench), "-i", "-I", "dtGvp", f"--scale={scale}", cluster.dsn(*cluster.ports)]
    done = subprocess.run(words, env=os.environ | {"PGPASSWORD": cluster.password}, capture_output=True, text=True)
    if done.returncode:
        raise Failed(f"pgbench cannot make its tables: {done.stderr}")
    # The built-in transaction, whose row in the history also names its run and its client.
    script = subprocess.check_output([pgbench, "--show-script=tpcb-like"], stderr=subprocess.STDOUT, text=True)
    script = script.replace("mtime)", "mtime, run, client)").replace("TIMESTAMP)", "TIMESTAMP, :run, :client_id)")
    (cluster.directory / "pgbench.sql").write_text(script.replace(":scale", str(scale)))
    cluster.sql("ALTER TABLE pgbench_history ADD run int, ADD client int; CREATE TABLE written (run int, id int)")


def scram_verifier(password: str, iteration_count: int) -> str:
    """Builds the stored form of a password. PostgreSQL has a setting for the iteration count only from version 16."""
    salt = os.urandom(16)
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, iteration_count)
    stored_key = hashlib.sha256(hmac.digest(salted, b"Client Key", "sha256")).digest()
    server_key = hmac.digest(salted, b"Server Key", "sha256")
    salt_text, stored_text, server_text = (b64encode(part).decode() for part in (salt, stored_key, server_key))
    return f"SCRAM-SHA-256${iteration_count}:{salt_text}${stored_text}:{server_text}"


def set_scram_iterations(cluster: Cluster, count: int) -> None:
    """Only the client computes the iterations, so the count does not change the server's work."""
    cluster.sql(f"ALTER ROLE app PASSWORD '{scram_verifier(cluster.password, count)}'")


class Pgbench:
    """pgbench logs all its clients in before the first transaction, and ends when they have lost their sessions."""

    def __init__(self, cluster: Cluster, port: int, client_count: int, protocol: str = "prepared") -> None:
        self.cluster, self.run = cluster, next(RUN_NUMBERS)
        self.output = cluster.directory / f"pgbench-{self.run}.out"
        words = [str(cluster.bin_dir / "pgbench"), "-n", "-f", "pgbench.sql", "-M", protocol, "-j2", "-T86400"]
        words += [f"-c{client_count}", f"-Drun={self.run}", "-l", f"--log-prefix=acks-{self.run}", cluster.dsn(port)]
        env = os.environ | {"PGPASSWORD": cluster.password}
        with self.output.open("w") as output:
            self.process = subprocess.Popen(words, cwd=cluster.directory, env=env, stdout=output, stderr=output)

    def check(self) -> None:
        if self.process.poll() is not None or "error" in self.output.read_text():
            raise Failed(f"pgbench has lost clients: {self.output.read_text()[:1000]}")

    def wait_until_busy(self) -> None:
        def has_logged() -> bool:
            self.check()
            return any(log.stat().st_size for log in self.cluster.directory.glob(f"acks-{self.run}.*"))

        wait_for("pgbench's first commits", has_logged)

    def close(self) -> None:
        # pgbench takes this signal for the end of its time, and then completes its logs.
        self.process.send_signal(SIGALRM)
        try:
            self.process.wait(10)
        finally:
            self.process.kill()

    def acks(self) -> list[tuple[float, int]]:
        """The time and the client of each commit, in order."""
        logs = self.cluster.directory.glob(f"acks-{self.run}.*")
        rows = (line.split() for log in logs for line in log.read_text().splitlines())
        return sorted((int(row[4]) + int(row[5]) / 1e6, int(row[0])) for row in rows if row[2].isdigit())

    def lost_count(self) -> int:
        rows = self.cluster.sql(f"SELECT client, count(*) FROM pgbench_history WHERE run = {self.run} GROUP BY 1")
        return (Counter(client for _, client in self.acks()) - Counter({row[0]: row[1] for row in rows})).total()


class Ack(NamedTuple):
    id: int
    at: float
    port: int
    # The time of the successful login before this row; 0 in an open session.
    login_s: float


class Writer:
    """Inserts rows over one session. After an error it tries the instances in turn."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.run = cluster, next(RUN_NUMBERS)
        self.acks: list[Ack] = []
        self.closed, self.moved = threading.Event(), threading.Event()
        self.thread = threading.Thread(target=self.write, daemon=True)
        self.thread.start()

    def write(self) -> None:
        ids, ports = itertools.count(), itertools.cycle(self.cluster.ports)
        while not self.closed.wait(EVERY_S):
            port, began_at = next(ports), time.time()
            with suppress(psycopg.Error), self.cluster.connect(port) as session:
                login_s = time.time() - began_at
                for row in ids:
                    session.execute("INSERT INTO written VALUES (%s, %s)", (self.run, row))
                    self.acks.append(Ack(row, time.time(), port, login_s))
                    login_s = 0
                    if port != self.acks[0].port:
                        self.moved.set()
                    if self.closed.wait(EVERY_S):
                        return

    def close(self) -> None:
        self.closed.set()
        self.thread.join(10)

    def lost_count(self) -> int:
        there = {row[0] for row in self.cluster.sql(f"SELECT id FROM written WHERE run = {self.run}")}
        return sum(ack.id not in there for ack in self.acks)


class Eager:
    """Clients that try all instances from the end of their sessions on, as a pool of an application does."""

    def __init__(self, cluster: Cluster, port: int, count: int) -> None:
        self.cluster, self.closed = cluster, threading.Event()
        self.threads = [threading.Thread(target=self.reconnect, daemon=True) for _ in range(count)]
        self.watched = cluster.connect(port)
        self.broke = threading.Event()
        for thread in threading.Thread(target=self.watch, daemon=True), *self.threads:
            thread.start()

    def watch(self) -> None:
        with suppress(psycopg.Error), self.watched:
            while not self.closed.is_set():
                self.watched.execute("SELECT pg_sleep(1)")
        self.broke.set()

    def reconnect(self) -> None:
        self.broke.wait()
        while not self.closed.wait(random.uniform(0, 2 * RETRY_S)):
            with suppress(psycopg.Error), self.cluster.connect():
                return

    def close(self) -> None:
        self.closed.set()
        for thread in self.threads:
            thread.join(10)
