"""Three nodes, and the agents of one service that is not PostgreSQL."""

import contextlib
import json
import os
import select
import signal
import socket
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

REGENT = os.environ["REGENT_BIN"]
ROUNDS = int(os.environ.get("REGENT_ROUNDS", "1"))
# A busy machine can keep the nodes from renewing a lease of the default length.
TTL_MS = int(os.environ.get("REGENT_TTL_MS", "6000"))
NAMES = ("a", "b", "c")


def until(condition, within=40):
    """Waits for a true result of `condition`, and returns it."""
    deadline = time.monotonic() + within
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.02)
    return result


def run(*words, code=0):
    done = subprocess.run([REGENT, *words], capture_output=True, text=True, timeout=120)
    assert code in (None, done.returncode), f"{words}: {done.stdout}{done.stderr}"
    return done.stderr if code else done.stdout


def drill_plan(directory, service, *steps):
    """Writes a plan, and returns its file. The guards are wide, because the machine may be busy."""
    text = f'name = "first"\nservice = "{service}"\n'
    text += "guards = { lag_ms = 60000, probe_errors_percent = 100, probe_gap_ms = 60000 }\n"
    (directory / "drill.toml").write_text(text + f"steps = [{', '.join(f'{{ do = {it} }}' for it in steps)}]")
    return directory / "drill.toml"


def free_ports():
    """Ports below the range from which the kernel serves outgoing connections. Each process begins at its own block."""
    for port in range(7_000 + os.getpid() % 59 * 50, 10_000):
        with contextlib.suppress(OSError):
            socket.create_server(("127.0.0.1", port)).close()
            yield port


PORTS = free_ports()


def send(number, *pids):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def kill_and_wait(pid: int) -> None:
    """Waits for the exit itself, because a dying process loses its command line before it closes its ports."""
    handle = os.pidfd_open(pid)
    try:
        signal.pidfd_send_signal(handle, signal.SIGKILL)
        assert select.select([handle], [], [], 40)[0], "the process did not exit"
    finally:
        os.close(handle)


@contextlib.contextmanager
def frozen(*pids):
    send(signal.SIGSTOP, *pids)
    try:
        yield
    finally:
        send(signal.SIGCONT, *pids)


def processes(*words):
    """The processes whose command line has all these words."""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if all(str(word).encode() in path.read_bytes() for word in words):
                yield int(path.parent.name)


class Stage(unittest.TestCase):
    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.lab = json.loads(run("lab", "up", "--dir", self.dir / "lab", "--nodes-only", "-o", "json"))
        self.agents, self.ports = {}, {name: next(PORTS) for name in NAMES}
        self.addCleanup(self.clear)

    def clear(self):
        # The runner shows this only for a test that has failed.
        for log in sorted([*self.dir.glob("*/agent.log"), *self.dir.glob("lab/*/node.log")]):
            print(log, *log.read_text().splitlines()[-20:], sep="\n")
        for agent in self.agents.values():
            agent.kill()
            agent.wait()
        run("lab", "down", "--dir", self.dir / "lab")
        send(signal.SIGKILL, *processes("fencer", self.dir))
        until(lambda: not list(processes("fencer", self.dir)))

    def regent(self, *words, role="admin", code=0):
        return run("lab", "exec", "--dir", self.dir / "lab", "--as", role, "--", *words, code=code)

    def json(self, *words):
        return json.loads(self.regent(*words, "-o", "json", code=None))

    def declare(self, engine, table):
        """Declares the service `s`, and starts its agents. `table` gives the engine's part of each one's file."""
        text = f'name = "s"\nengine = "{engine}"\n[policy]\nmode = "lease"\nfailover_cooldown_ms = 0\n'
        text += f"ttl_ms = {TTL_MS}\nloss_bound.max_ms = {TTL_MS * 6 // 5}\n"
        pki = Path(self.lab["certificates"]["ca"])
        for name, port in self.ports.items():
            text += f'[[instances]]\nname = "{name}"\naddress = "127.0.0.1:{port}"\n'
            text += f'locality = {{ region = "r", zone = "{name}", host = "{name}" }}\n'
            own = json.loads(run("pki", "issue", "--dir", pki.parent, "agent", f"s/{name}", "-o", "json"))
            (self.dir / name).mkdir()
            (self.dir / name / "agent.toml").write_text(f"""
                service = "s"
                instance = "{name}"
                nodes = {json.dumps([node["grpc"] for node in self.lab["nodes"]])}
                state_dir = "state"
                http.address = "127.0.0.1:0"
                [tls]
                cert = "{own["cert"]}"
                key = "{own["key"]}"
                ca = "{pki}"
                trust_domain = "{json.loads((self.dir / "lab/lab.json").read_text())["trust_domain"]}"
                {table(name, port)}
            """)
        (self.dir / "s.toml").write_text(text)
        self.regent("services", "apply", "-f", self.dir / "s.toml")
        for name in NAMES:
            run("agent", "--config", self.dir / name / "agent.toml", "--check")
            self.start(name)

    def start(self, name):
        """Starts an agent, after killing the one that runs."""
        if name in self.agents:
            self.agents[name].kill()
            self.agents[name].wait()
        with open(self.dir / name / "agent.log", "a") as log:
            command = [REGENT, "agent", "--config", self.dir / name / "agent.toml"]
            self.agents[name] = subprocess.Popen(command, stdout=log, stderr=log)

    def pid(self, name, part):
        """The pid of an instance's `agent`, `fencer` or `postmaster`, which is its server."""
        return until(lambda: json.loads((self.dir / name / "state/status.json").read_text())[f"{part}_pid"])

    def routed(self):
        return (self.json("routes", "s")["routes"]["write"] or {}).get("instance")

    def whole(self):
        """Waits until each instance does its part, and returns the primary."""
        self.regent("wait", "s", "--within", "60s")
        return until(self.routed)

    def moved(self, old):
        return until(lambda: (new := self.routed()) != old and new)

    def strike(self, old, fault):
        """Causes a fault of the primary, and ends it when another instance has the route."""
        agent, fencer, server = (self.pid(old, part) for part in ("agent", "fencer", "postmaster"))
        killed, stopped = {
            "crash": ([server], []),
            "hang": ([], [server]),
            "host": ([agent, fencer], []),
            "agent": ([], [agent]),
            "agent and fencer": ([], [agent, fencer]),
        }[fault]
        send(signal.SIGKILL, *killed)
        with frozen(*stopped):
            new = self.moved(old)
        if fencer in killed + stopped:
            self.start(old)
        return new


FAULTS = ("crash", "hang", "host", "agent", "agent and fencer")
