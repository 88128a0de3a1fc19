"""Regent as a contender: a lab with its defaults, and without HAProxy."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from cluster import Cluster, Failed, run
from processes import tree
from psutil import Process


class Regent(Cluster):
    def __init__(self, name: str, directory: Path, bin_dir: Path, binary: Path) -> None:
        super().__init__(name, directory, bin_dir)
        self.binary = binary
        self.made: dict[str, Any] = {}

    def lab(self, verb: str, *words: object) -> str:
        return run(self.binary, "lab", verb, "--dir", self.directory, *words)

    def operate(self, verb: str) -> None:
        self.lab("exec", "--", verb, self.made["service"], "--reason", "benchmark")

    def status(self, port: int) -> Any:
        name = self.made["instances"][self.ports.index(port)]["id"]
        return json.loads((self.directory / name / "agent/status.json").read_text())

    def up(self, settings: dict[str, str], *options: str) -> None:
        words = "lab", "up", "--dir", self.directory, "--haproxy", "off", "-o", "json", *options
        self.made = json.loads(run("env", f"REGENT_POSTGRES_BIN={self.bin_dir}", self.binary, *words))
        self.ports = [instance["port"] for instance in self.made["instances"]]
        self.password = self.made["password"]
        if settings:
            for instance in self.made["instances"]:
                with Path(instance["data_dir"], "postgresql.conf").open("a") as file:
                    file.writelines(f"{key} = '{value}'\n" for key, value in settings.items())
            self.operate("restart")
            self.heal()

    def down(self) -> None:
        if (self.directory / "lab.json").exists():
            self.lab("down")

    def coordinators(self) -> list[Process]:
        return [Process(node["pid"]) for node in self.made["nodes"]]

    def manager(self, port: int) -> Process:
        return Process(self.status(port)["agent_pid"])

    def host(self, port: int) -> list[Process]:
        fencer = Process(self.status(port)["fencer_pid"])
        keeper = Process(fencer.ppid())
        return tree(self.manager(port)) + tree(keeper if keeper.cmdline()[1:3] == ["fencer", "keep"] else fencer)

    def switch_over(self, port: int) -> None:
        self.operate("switchover")

    def declare(self, line: str, new_line: str) -> None:
        """Replaces a line of the service's declaration."""
        shown = self.lab("exec", "--", "services", "show", self.made["service"], "-o", "toml")
        if line not in shown:
            raise Failed(f"the declaration has no line `{line}` to change")
        file = self.directory / "service.toml"
        file.write_text(shown.replace(line, new_line))
        self.lab("exec", "--", "services", "apply", "--file", file)

    def await_routers(self) -> None:
        """A switchover then waits until each router has paused its clients."""
        self.declare("await_routers.percent = 0", "await_routers.percent = 100")
        self.declare("await_routers.within_ms = 1000", "await_routers.within_ms = 5000")

    def heal(self) -> None:
        self.lab("heal")

    @contextmanager
    def unmanaged(self) -> Iterator[None]:
        # Without the pause, the nodes could take the silence for a lost host.
        self.operate("pause")
        try:
            with super().unmanaged():
                yield
            time.sleep(1)
        finally:
            self.operate("resume")
