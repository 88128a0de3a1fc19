"""A lab on loopback, and a Prometheus that scrapes it with the shipped configuration and rules."""

import json
import os
import signal
import socket
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import yaml
from shipped import FOLDER, RULE_FILE

PATIENCE_SECONDS = 90
# Ignores the proxy variables of the environment.
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def until(what: str, condition: Callable[[], Any]) -> Any:
    """Waits for a true result, and returns it."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.5)
    return result


def regent(*arguments: str | Path, stdin: str = "") -> str:
    """Runs the program, which must succeed."""
    done = subprocess.run([os.environ["REGENT_BIN"], *arguments], input=stdin, capture_output=True, text=True)
    assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
    return done.stdout


def kill(*hosts: dict[str, Any]) -> None:
    """Kills the processes of nodes and instances of `Lab.status`."""
    for host in hosts:
        for pid in filter(None, map(host.get, ("pid", "agent_pid", "fencer_pid", "postmaster_pid"))):
            # A postmaster dies with its fencer.
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


class Lab:
    """The service `orders` with an archive: pg1 to pg3 in one region, and pg4 in another."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self.folder = folder
        cleanup.callback(lambda: folder.exists() and regent("lab", "down", "--dir", folder))
        shape = ["--regions", "eu:2,us:1", "--instances", "eu:3,us:1", "--backups", "--haproxy", "off"]
        regent("lab", "up", "--dir", folder, *shape)

    def run(self, *arguments: str | Path, stdin: str = "") -> str:
        return regent("lab", "exec", "--dir", self.folder, "--", *arguments, stdin=stdin)

    def status(self) -> dict[str, Any]:
        return json.loads(regent("lab", "status", "--dir", self.folder, "-o", "json"))

    def heal(self) -> None:
        regent("lab", "heal", "--dir", self.folder)

    def primary(self) -> dict[str, Any]:
        return until("a primary", lambda: [it for it in self.status()["instances"] if it["open"]])[0]

    def leader(self) -> dict[str, Any]:
        return until("a leader", lambda: [it for it in self.status()["nodes"] if it["role"] == "leader"])[0]

    def login(self) -> str:
        """The application's connection string, without a host."""
        return "user={user} password={password} dbname={dbname}".format(**self.status())

    def commits(self, within_seconds: int) -> bool:
        """Whether a client can commit on any instance."""
        hosts = ",".join(f"{it['host']}:{it['port']}" for it in self.status()["instances"])
        url = "postgresql://{user}:{password}@{hosts}/{dbname}".format(hosts=hosts, **self.status())
        command = ["psql", f"{url}?target_session_attrs=read-write", "-Xc", f"CREATE TABLE t{time.time_ns()} ()"]
        with suppress(subprocess.TimeoutExpired):
            return subprocess.run(command, capture_output=True, timeout=within_seconds).returncode == 0
        return False

    def add_dead_receiver(self, cleanup: ExitStack) -> None:
        """Restarts the nodes with a receiver `pager`, whose port this process holds without listening."""
        closed = cleanup.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        for path in self.folder.glob("node-*/node.toml"):
            with path.open("a") as file:
                file.write(f'\n[[notify.receivers]]\nname = "pager"\nkind = "alertmanager"\nurl = "{url}"\n')
        kill(*self.status()["nodes"])
        until("the nodes to exit", lambda: all(it["life"] == "dead" for it in self.status()["nodes"]))
        self.heal()


class Prometheus:
    """Only paths and targets differ from the example configuration."""

    def __init__(self, folder: Path, lab: Lab, cleanup: ExitStack) -> None:
        pki = lab.folder / "pki"
        regent("pki", "issue", "observer", "prometheus", "--dir", pki)
        config = yaml.safe_load((FOLDER / "prometheus.yml").read_text().replace("/etc/prometheus/regent", str(pki)))
        config["rule_files"] = [str(RULE_FILE)]
        for job, hosts in zip(config["scrape_configs"], ("nodes", "instances"), strict=True):
            (group,) = job["static_configs"]
            group["targets"] = [it["http"] for it in lab.status()[hosts]]
        (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.address = f"127.0.0.1:{free.getsockname()[1]}"
        options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={self.address}"]
        process = cleanup.enter_context(subprocess.Popen(["prometheus", "--log.level=warn", *options], cwd=folder))
        cleanup.callback(process.kill)
        self.started_at = time.time()
        until("Prometheus", self.is_ready)

    def is_ready(self) -> bool:
        with suppress(OSError), HTTP.open(f"http://{self.address}/-/ready", timeout=10):
            return True
        return False

    def get(self, path: str, **parameters: str | float) -> Any:
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        with HTTP.open(url, timeout=30) as answer:
            return json.load(answer)["data"]

    def now(self, query: str) -> list[dict[str, Any]]:
        return [it for it in self.get("query", query=query)["result"] if it["value"][1] != "NaN"]

    def ever(self, query: str) -> list[dict[str, Any]]:
        found = self.get("query_range", query=query, start=self.started_at, end=time.time(), step=2)["result"]
        return [it for it in found if any(value != "NaN" for _, value in it["values"])]

    def wait_for(self, query: str) -> list[dict[str, Any]]:
        return until(query, lambda: self.now(query))

    def alerts(self, name: str) -> list[dict[str, Any]]:
        """The pending and the firing alerts of one rule."""
        return [it for it in self.get("alerts")["alerts"] if it["labels"]["alertname"] == name]
