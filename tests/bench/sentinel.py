"""Regent beside Redis Sentinel: the same servers, addresses, writers and faults, in the network of a lab."""

import ctypes
import json
import random
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from signal import SIGKILL, SIGSTOP
from typing import Any, NamedTuple

from cluster import UNDISTURBED_S, Failed, run, wait_for
from processes import send
from psutil import Process
from table import Samples

FAULTS = ["killed server", "frozen server", "lost host", "cut"]
# The configuration of the servers beside each variant of Sentinel.
PEERS = {"Sentinel": "", "Sentinel, guarded": "min-replicas-to-write 1\nmin-replicas-max-lag 1\n"}
CUT_S, TIMEOUT_S, EVERY_S = 8, 0.25, 0.01
PORT, SENTINEL_PORT = 6379, 26379


class Write(NamedTuple):
    sent: float
    done: float
    host: str


def program() -> str:
    return shutil.which("valkey-server") or "redis-server"


@contextmanager
def session(host: str, port: int) -> Iterator[Callable[[str], Any]]:
    with socket.create_connection((host, port), TIMEOUT_S) as line, line.makefile("rb") as replies:

        def read() -> Any:
            head = replies.readline().decode().strip()
            if head[:1] in ("", "-") or head[1:] == "-1":
                raise ConnectionError(head)
            if head[0] == "*":
                return [read() for _ in range(int(head[1:]))]
            return replies.read(int(head[1:]) + 2)[:-2].decode() if head[0] == "$" else head[1:]

        def ask(text: str) -> Any:
            line.sendall(text.encode() + b"\r\n")
            return read()

        yield ask


class Trial:
    """One fault in a new lab. A zone stands for a host: a server, a node or a sentinel, and a writer."""

    def __init__(self, binary: Path, directory: Path, stack: ExitStack) -> None:
        self.binary, self.directory, self.stack = binary, directory, stack
        self.lab = json.loads(self.verb("up", "--engine", "valkey", "--network", "-o", "json"))
        stack.callback(self.verb, "down")
        instances, nodes = self.lab["instances"], self.lab["nodes"]
        self.hosts = [it["host"] for it in instances]
        self.sentinels = [it["sentinel"].split(":")[0] for it in nodes]
        # The processes of each zone. The server is the last one.
        self.zones = [
            [Process(pid) for pid in (node["pid"], it["agent_pid"], it["fencer_pid"], it["postmaster_pid"])]
            for node, it in zip(nodes, instances, strict=True)
        ]
        self.login = f"AUTH app {self.lab['password']}"
        self.acked: list[Write] = []
        self.is_over = threading.Event()

    def verb(self, verb: str, *words: str) -> str:
        return run(self.binary, "lab", verb, "--dir", self.directory, *words)

    def space(self, machine: str) -> str:
        return f"{self.lab['network']['id']}-{machine}"

    def start(self, machine: str, config: str, *words: str) -> Process:
        file = self.directory / machine / "peer.conf"
        file.write_text(f"dir {file.parent}\nprotected-mode no\n{config}")
        command = ["ip", "netns", "exec", self.space(machine), program(), str(file), *words]
        child = self.stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        self.stack.callback(child.kill)
        return Process(child.pid)

    def replace_by_sentinel(self, config: str) -> None:
        def says(host: str, port: int, words: str, count: int = 1) -> bool:
            with session(host, port) as ask:
                return bool(ask("INFO").count(words) == count)

        send([process for zone in self.zones for process in zone], SIGKILL)
        time.sleep(0.2)
        config += f"repl-diskless-sync-delay 0\nuser app on >{self.lab['password']} ~* +@all\n"
        follows = f"replicaof {self.hosts[0]} {PORT}\n"
        servers = [self.start(f"db{at + 1}", config + (follows if at else "")) for at in range(3)]
        wait_for("two replicas", lambda: says(self.hosts[0], PORT, "state=online", 2))
        config = f"sentinel monitor orders {self.hosts[0]} {PORT} 2\nsentinel down-after-milliseconds orders 1000\n"
        # After a split vote, the default would wait six minutes.
        config += "sentinel failover-timeout orders 3000\n"
        self.zones = [[self.start(f"node-{at + 1}", config, "--sentinel"), it] for at, it in enumerate(servers)]
        wait_for("sentinels", lambda: all(says(it, SENTINEL_PORT, "slaves=2,sentinels=3") for it in self.sentinels))

    def write(self, at: int) -> None:
        with open(f"/run/netns/{self.space(f'db{at + 1}')}") as space:
            if ctypes.CDLL(None).setns(space.fileno(), 0):
                raise Failed("a writer cannot enter its namespace")
        while not self.is_over.wait(EVERY_S):
            with suppress(OSError):
                with session(self.sentinels[at], SENTINEL_PORT) as ask:
                    host = ask("SENTINEL get-master-addr-by-name orders")[0]
                with session(host, PORT) as ask:
                    ask(self.login)
                    while not self.is_over.wait(EVERY_S):
                        sent = time.monotonic()
                        ask(f"SADD rows {sent}")
                        self.acked.append(Write(sent, time.monotonic(), host))

    def measure(self, fault: str, is_regent: bool) -> Samples:
        writers = [threading.Thread(target=self.write, args=[at]) for at in range(3)]
        self.stack.callback(self.is_over.set)
        for writer in writers:
            writer.start()
        time.sleep((UNDISTURBED_S if is_regent else 1) + random.random())
        old, zone = self.hosts[0], self.zones[0]
        if {it.host for it in self.acked} != {old}:
            raise Failed("the first instance is not the only primary before the fault")
        if fault in ("lost host", "cut"):
            self.verb("cut", "a")
        began = time.monotonic()
        if fault != "cut":
            send(zone if fault == "lost host" else zone[-1:], SIGSTOP if fault == "frozen server" else SIGKILL)
        wait_for("another primary", lambda: any(it.host != old for it in self.acked))
        time.sleep(max(0.2, began + CUT_S - time.monotonic()) if fault == "cut" else 0.2)
        self.is_over.set()
        for writer in writers:
            writer.join()
        first = next(it for it in self.acked if it.host != old)
        overlap = max(0, max(it.sent for it in self.acked if it.host == old) - first.done)
        with session(first.host, PORT) as ask:
            ask(self.login)
            rows = set(map(float, ask("SMEMBERS rows")))
        lost = [it for it in self.acked if it.sent not in rows]
        span = max(0, lost[-1].sent - lost[0].done) if lost else 0
        yield f"{fault}: until a new primary acknowledges, s", first.done - began
        yield f"{fault}: two primaries, s", overlap
        yield f"{fault}: writes lost", len(lost)
        yield f"{fault}: their span, s", span
        if is_regent:
            shown = json.loads(self.verb("exec", "--", "explain", "orders", "-o", "json"))
            yield f"{fault}: the bound shown, s", (bound := shown["operation"]["loss"]["ms"] / 1000)
            if overlap or span > bound:
                raise Failed("Regent has broken a promise")


def trial(binary: Path, directory: Path, contender: str, fault: str) -> Samples:
    with ExitStack() as stack:
        one = Trial(binary, directory, stack)
        if contender in PEERS:
            one.replace_by_sentinel(PEERS[contender])
        yield from one.measure(fault, contender not in PEERS)
