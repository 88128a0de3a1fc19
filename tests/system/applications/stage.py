"""A lab with its own network, and the example applications that write to it."""

import itertools
import json
import os
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg

ROOT = Path(__file__).resolve().parents[3]
EXAMPLES = ROOT / "docs/examples/applications"
TOOLS = ROOT / "target/tools/applications"
SERVICE = "orders"
# The command of each example, by the format of `regent routes export` that it reads.
COMMANDS = {
    "psycopg": [sys.executable, "-B", EXAMPLES / "psycopg/payments.py"],
    "hikari": ["java", "Payments"],
    "pgx": [TOOLS / "payments-pgx"],
    "node-postgres": ["node", TOOLS / "node-postgres/payments.mjs"],
}
WRITER_COUNT = 2
WRITE_INTERVAL_S = 0.05


def until(what: str, condition: Callable[[], object], within: float = 60) -> None:
    deadline = time.monotonic() + within
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {within} s for {what}")
        time.sleep(0.02)


def run_regent(*arguments: object) -> str:
    command = [os.environ["REGENT_BIN"], *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=180)
    if result.returncode != 0:
        raise AssertionError(f"{command} failed:\n{result.stdout}{result.stderr}")
    return result.stdout


def build_careless_example(driver: str, directory: Path, *, rolls_back: bool) -> list:
    """Returns the command of a copy of the example whose work ignores an error, or only rolls back after it."""

    def copy(source: str, target: Path, old: str, new: str) -> Path:
        text = (EXAMPLES / source).read_text()
        assert text.count(old) == 1, f"{source} no longer contains {old}"
        target.write_text(text.replace(old, new))
        return target

    if driver == "psycopg":
        handler = "connection.rollback()" if rolls_back else "pass"
        indent = "\n" + 24 * " "
        ignoring = f"try: work(connection){indent}except psycopg.Error: {handler}\n"
        program = copy("psycopg/payments.py", directory / "careless.py", "work(connection)\n", ignoring)
        return [sys.executable, "-B", program]
    if driver == "hikari":
        handler = "connection.rollback();" if rolls_back else ""
        ignoring = f"try {{ statement.executeUpdate(); }} catch (SQLException ignored) {{ {handler} }}"
        source = copy("jdbc/Payments.java", directory / "Payments.java", "statement.executeUpdate();", ignoring)
        subprocess.run(["javac", source], check=True)
        return ["java", "-cp", f"{directory}:{os.environ['CLASSPATH']}", "Payments"]
    program, statement = TOOLS / "node-postgres/careless.mjs", '100)", [requestId])'
    handler = 'query("ROLLBACK")' if rolls_back else "{}"
    return ["node", copy("node-postgres/payments.mjs", program, statement, f"{statement}.catch(() => {handler})")]


class Lab:
    """Three coordinators and three instances in quorum mode, with the default timeouts."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.initial = json.loads(self.lab("up", "--network", "--haproxy", "off", "-o", "json"))
        self.login = {"PGUSER": self.initial["user"], "PGPASSWORD": self.initial["password"]}

    def lab(self, command: str, *arguments: object) -> str:
        return run_regent("lab", command, "--dir", self.directory / "lab", *arguments)

    def regent(self, *arguments: object) -> str:
        return self.lab("exec", "--", *arguments)

    def instances(self) -> list[dict[str, Any]]:
        return json.loads(self.lab("status", "-o", "json"))["instances"]

    def export(self, driver: str, *options: str) -> str:
        export = ["routes", "export", SERVICE, "--format", driver, "--database", self.initial["dbname"], *options]
        return self.lab("exec", "--as", "router", "--", *export)

    def connect(self, driver: str = "libpq", *options: str) -> psycopg.Connection:
        user, password = self.login.values()
        return psycopg.connect(self.export(driver, *options), user=user, password=password, autocommit=True)

    def switch_over(self, instance: str) -> None:
        self.regent("switchover", SERVICE, "--to", instance, "--reason", "a test", "--wait", "--within", "60s")

    def restore(self) -> None:
        """Makes pg1 the primary again. Its failure is the worst case, because clients try that host first."""
        self.lab("heal")
        if self.instances()[0]["role"] != "primary":
            self.switch_over("pg1")
            self.lab("heal")
        self.regent("wait", SERVICE)

    def wal_receivers(self) -> list[int]:
        postmasters = ",".join(str(instance["postmaster_pid"]) for instance in self.instances())
        children = subprocess.check_output(["ps", "--ppid", postmasters, "-o", "pid=,args="], text=True)
        return [int(child.split()[0]) for child in children.splitlines() if ": walreceiver" in child]

    def default_settings(self, driver: str) -> str:
        """Returns only what the driver needs to find the primary."""
        hosts = [{"host": instance["host"], "port": instance["port"]} for instance in self.initial["instances"]]
        database = self.initial["dbname"]
        url = "postgresql://" + ",".join("{host}:{port}".format(**host) for host in hosts) + f"/{database}"
        return {
            "psycopg": f"{url}?target_session_attrs=read-write",
            "hikari": f"jdbcUrl=jdbc:{url}?targetServerType=primary",
            "pgx": json.dumps({"url": f"{url}?target_session_attrs=read-write"}),
            "node-postgres": json.dumps({"hosts": hosts, "pool": {"database": database}}),
        }[driver]


class Application:
    """One running example, with a ledger of the requests that it was sent and of those that it confirmed."""

    def __init__(self, lab: Lab, driver: str, *, has_defaults: bool = False, command: list | None = None) -> None:
        self.driver, self.has_defaults = driver, has_defaults
        self.name = f"{driver}-{'defaults' if has_defaults else 'exported'}"
        self.prefix = f"{self.name}-{uuid.uuid4().hex[:8]}-"
        self.numbers = itertools.count()
        self.requests: dict[str, threading.Event] = {}
        # For each writer, the times at which its requests were confirmed.
        self.confirmed_at: list[list[float]] = [[] for _ in range(WRITER_COUNT)]
        self.stopped = threading.Event()
        self.input_lock = threading.Lock()

        settings = lab.directory / f"{self.name}.settings"
        settings.write_text(lab.default_settings(driver) if has_defaults else lab.export(driver))
        command = command or COMMANDS[driver]
        if has_defaults and driver == "psycopg":
            command = [sys.executable, "-B", Path(__file__).with_name("psycopg_default_pool.py")]
        environment = {**os.environ, **lab.login, "PYTHONPATH": str(EXAMPLES / "psycopg")}
        self.log = lab.directory / f"{self.name}.log"
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [*command, settings], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, env=environment
            )
        self.threads = [threading.Thread(target=self._read_confirmations)]
        self.threads[0].start()

    def _read_confirmations(self) -> None:
        for line in self.process.stdout:
            self.requests[line.decode().strip()].set()

    def send(self, request_id: str | None = None) -> str:
        with self.input_lock:
            request_id = request_id or f"{self.prefix}{next(self.numbers)}"
            self.requests[request_id] = threading.Event()
            os.write(self.process.stdin.fileno(), f"{request_id}\n".encode())
        return request_id

    def wait_for(self, request_id: str, within: float = 30) -> None:
        if not self.requests[request_id].wait(within):
            raise AssertionError(f"{request_id} was not confirmed:\n{self.log.read_text()}")

    def wait_for_error(self, request_id: str) -> str:
        """Waits until the example gives up on a request, and returns what it has printed about it."""
        marker = f"{request_id} is not confirmed"
        until(marker, lambda: marker in self.log.read_text() or self.requests[request_id].is_set(), 20)
        if self.requests[request_id].is_set():
            raise AssertionError(f"{request_id} was confirmed")
        return self.log.read_text().partition(marker)[2]

    def start_writers(self) -> None:
        for times in self.confirmed_at:
            self.threads.append(threading.Thread(target=self._write, args=[times]))
            self.threads[-1].start()

    def _write(self, times: list[float]) -> None:
        while not self.stopped.wait(WRITE_INTERVAL_S):
            confirmation = self.requests[self.send()]
            while not confirmation.wait(0.1):
                if self.stopped.is_set():
                    return
            times.append(time.monotonic())

    def has_written(self, count: int, since: float) -> bool:
        return all(len(times) >= count and times[-count] > since for times in self.confirmed_at)

    def longest_gap(self, since: float) -> float:
        """Returns the longest time between two confirmations of the same writer."""
        pairs = (pair for times in self.confirmed_at for pair in itertools.pairwise(times))
        return max(later - earlier for earlier, later in pairs if later > since)

    def stop(self) -> None:
        self.stopped.set()
        for writer in self.threads[1:]:
            writer.join()
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()
        self.threads[0].join()
        self.process.stdin.close()
        self.process.stdout.close()
