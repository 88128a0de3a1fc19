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

    def up(self, settings: dict[str, str]) -> None:
        self.made = json.loads(self.lab("up", "--haproxy", "off", "-o", "json"))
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

    def await_routers(self) -> None:
        """A switchover then waits until each router has paused its clients."""
        shown = self.lab("exec", "--", "services", "show", self.made["service"], "-o", "toml")
        file = self.directory / "service.toml"
        waits = shown.replace("await_routers.percent = 0", "await_routers.percent = 100")
        if waits == shown:
            raise Failed("the declaration has no line `await_routers.percent = 0` to change")
        file.write_text(waits.replace("await_routers.within_ms = 1000", "await_routers.within_ms = 5000"))
        self.lab("exec", "--", "services", "apply", "--file", file)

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
