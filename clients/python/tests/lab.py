"""A lab of real processes for one class of tests, and the examples of the manual."""

import contextlib
import io
import json
import os
import re
import signal
import subprocess
import tempfile
import time
import unittest
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from regent_client import Client

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs/python.md").read_text()
PATIENCE = 20


def until(condition):
    """Waits for a true result of `condition`, and returns it."""
    deadline = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.02)
    return result


def example(heading: str) -> str:
    return re.search(rf"## {heading}\n.*?```python\n(.*?)```", PAGE, re.DOTALL)[1]


def run_example(heading, **names):
    """Runs the Python code below a heading of the page, and returns its output."""
    with contextlib.redirect_stdout(io.StringIO()) as output:
        exec(example(heading), names)
    return output.getvalue()


@contextlib.contextmanager
def example_lines(heading: str, **names: object) -> Iterator[list[str]]:
    """Runs an example that loops over a watch, and collects what it prints until the block ends."""
    lines: list[str] = []
    names["print"] = lines.append
    with ThreadPoolExecutor() as pool:
        running = pool.submit(exec, example(heading), names)
        try:
            yield lines
        finally:
            until(lambda: "watch" in names or running.done())
            names["client"].close()
            running.result(PATIENCE)


def is_stopped(pid):
    """Whether every thread of the process has stopped."""
    try:
        return all("\nState:\tT" in status.read_text() for status in Path(f"/proc/{pid}/task").glob("*/status"))
    except (FileNotFoundError, ProcessLookupError):
        # A thread has just exited.
        return False


@contextlib.contextmanager
def frozen(*pids):
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        # The signal is asynchronous: on a busy machine, other threads still answer until one has received it.
        until(lambda: all(is_stopped(pid) for pid in pids))
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


class LabTest(unittest.TestCase):
    options = ("--nodes-only",)
    role = "client"

    @classmethod
    def setUpClass(cls):
        cls.scratch = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        # PostgreSQL runs as another user.
        cls.scratch.chmod(0o755)
        certificates = json.loads(cls.lab("up", "-o", "json", *cls.options))["certificates"]
        cls.addClassCleanup(cls.lab, "down")
        own = certificates[cls.role]
        cls.files = {"ca": certificates["ca"], "cert": own["cert"], "key": own["key"]}

    @classmethod
    def lab(cls, verb, *words):
        command = [os.environ["REGENT_BIN"], "lab", verb, "--dir", cls.scratch / "lab", *words]
        done = subprocess.run(command, capture_output=True, text=True, timeout=6 * PATIENCE)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def status(self):
        return json.loads(self.lab("status", "-o", "json"))

    def setUp(self):
        # The leader is the first node, and a client begins there.
        status = until(lambda: (status := self.status())["leader"] and status)
        nodes = sorted(status["nodes"], key=lambda node: node["id"] != status["leader"])
        self.endpoints, self.pids = [node["grpc"] for node in nodes], [node["pid"] for node in nodes]

    def client(self, **options):
        return self.enterContext(Client(self.endpoints, **self.files, **options))

    def start(self, python, program, election, stdout=subprocess.PIPE):
        """Starts a program that has the command line of docs/examples/campaign.py."""
        command = [python, program, election, *self.files.values(), *self.endpoints]
        process = self.enterContext(subprocess.Popen(command, stdout=stdout, text=True))
        self.addCleanup(process.kill)
        return process
