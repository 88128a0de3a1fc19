"""The parts that `regent bench` measures. One binary, the driver, is the client of the labs of all binaries."""

import json
import os
import re
import subprocess
import time
from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from cluster import UNDISTURBED_S, Failed, run, say
from processes import ms_each_second
from regent_cluster import Regent
from table import Samples, head, line, number

FAULTS = ["postmaster", "host", "switchover", "freeze", "freeze-postmaster", "leader-and-host", "coordinators", "drop"]
# The primary's host also runs a node, as on the install page.
FAULTS += [f"{fault}+{role}" for fault in ("host", "drop") for role in ("follower", "leader")]
# A fault with a prefix runs in another lab than that of one region in quorum mode.
FAULTS += [f"lease:{fault}" for fault in ("postmaster", "host", "switchover", "drop")]
FAULTS += ["regions:host", "regions:switchover"]
LABS = {
    "": "",
    "lease": "--mode lease",
    "regions": "--regions eu:2,us:2,ap:1 --instances eu:3,us:2 --delay eu-us=40ms --profile wan --ttl 6s",
}
ENVIRONMENTS = ["lan", "cloud", "noisy"]
# Agents become idle after 2 s.
BRIEFLY_UNDISTURBED_S = 3
NODE_LOADS = [
    "proclaim --clients 1 --leader-only",
    "proclaim --clients 64 --leader-only",
    "proclaim --clients 256 --leader-only",
    "proclaim --clients 64",
    "proclaim --clients 256",
    "read --clients 64 --leader-only",
    "read --clients 64",
    "watch --clients 1000 --connections 12",
]


@contextmanager
def lab(regent: Regent, *options: str) -> Iterator[None]:
    try:
        regent.made = json.loads(regent.lab("up", *options, "-o", "json"))
        yield
    finally:
        regent.down()


@contextmanager
def bench(driver: Path, regent: Regent, command: str) -> Iterator[Any]:
    """Gives the report before it raises a failure, because a failed command can have measured some rows."""
    say(f"{regent.name}: bench {command}")
    words = [str(driver), "bench", *command.split(), "--dir", str(regent.directory), "-o", "json"]
    done = subprocess.run(words, capture_output=True, text=True)
    reports = [json.loads(text) for text in done.stdout.splitlines() if '"bench":' in text]
    if reports:
        yield reports[-1]
    if done.returncode or not reports:
        raise Failed(f"bench {command} failed: {done.stderr[-2000:] or done.stdout[-2000:]}")


def flat(value: object) -> str:
    if isinstance(value, dict):
        return ", ".join(f"{key} {flat(inner)}" for key, inner in value.items() if key not in ("bench", "pid", "each"))
    if isinstance(value, list):
        return f"({'; '.join(map(flat, value))})"
    return "unknown" if value is None else str(value)


def row(regent: Regent, command: str) -> None:
    with bench(regent.binary, regent, command) as report:
        line(f"`bench {command}`", flat(report))


def nodes(regent: Regent, options: Namespace) -> None:
    for profile, loads in ("lan", NODE_LOADS), ("fast", []):
        head(f"nodes, profile {profile}", "figures")
        with lab(regent, "--nodes-only", "--profile", profile):
            time.sleep(2)
            used = ms_each_second(lambda: {"nodes": regent.coordinators()}, 2 * options.seconds)["nodes"]
            mib = max(node.memory_info().rss for node in regent.coordinators()) >> 20
            line("idle", f"all nodes {number(used)} ms each second, at most {mib} MiB a node")
            for load in loads:
                row(regent, f"{load} --seconds {options.seconds}")
            for fault in "kill", "stop", "transfer":
                row(regent, f"leader --rounds {options.rounds} --fault {fault}")
    head("many clients, profile lan", "figures")
    with lab(regent, "--nodes-only"):
        row(regent, f"keepalive --clients {options.sessions} --ttl 10s --seconds {options.lease_seconds}")
        row(regent, f"follow --clients {options.followers} --connections 48 --seconds {options.seconds}")


def routes(regent: Regent, options: Namespace) -> None:
    head("routes", "figures")
    with lab(regent):
        row(regent, f"routes --watchers 1000 --runs {options.runs}")


def fleet(regent: Regent, options: Namespace) -> None:
    """Each size gets a new lab, because the lost zone does not return."""
    head("fleet: services", "figures")
    sizes = sorted(int(size) for size in options.services.split(","))
    for size in sizes:
        how = f"--seconds {options.fleet_seconds} --failovers {options.rounds} --spare-leader"
        report = fleet_report(regent, f"--services {size} {how}")
        line(f"{size}: idle, and single failovers", flat(report["rows"][0]))
        show_zone(f"{size}: a zone is lost", report["zone"])
    report = fleet_report(regent, f"--services {sizes[-1]} --seconds 1 --failovers 0")
    line(f"{sizes[-1]}: the leader is killed", flat(report["node"]))
    show_zone(f"{sizes[-1]}: a zone is lost just after that coordinator has returned", report["zone"])


def fleet_report(regent: Regent, options: str) -> Any:
    """Ends the command at its report, because removing a fleet takes minutes and the lab is deleted anyway."""
    say(f"{regent.name}: bench fleet {options}")
    words = [str(regent.binary), "bench", "fleet", *options.split(), "--dir", str(regent.directory), "-o", "json"]
    with lab(regent, "--nodes-only"), subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as command:
        try:
            report = next((json.loads(text) for text in command.stdout or () if '"bench":' in text), None)
            if not report or not report["zone"]:
                raise Failed(f"bench fleet {options} failed with exit code {command.wait()}")
            return report
        finally:
            command.terminate()


def show_zone(title: str, zone: dict[str, Any]) -> None:
    line(title, flat(zone))
    if zone["replaced"] < zone["primaries"]:
        raise Failed(f"only {zone['replaced']} of {zone['primaries']} primaries were replaced")


def failovers(driver: Path, regent: Regent, faults: list[str], run_count: int) -> Samples:
    for prefix, layout in LABS.items():
        chosen = [fault for fault in faults if fault.rpartition(":")[0] == prefix]
        if not chosen:
            continue
        needs_network = prefix == "regions" or any("drop" in fault for fault in chosen)
        with lab(regent, "--haproxy", "off", *layout.split(), *(["--network"] if needs_network else [])):
            for fault in chosen:
                yield from gaps(driver, regent, fault, run_count)


def environment(regent: Regent, kind: str, run_count: int) -> Samples:
    """Measures failovers in a lab that has the timeouts which `regent deploy` writes for this kind of hosts."""
    hosts = [f"db{number}=127.0.0.{number}" for number in (1, 2, 3)]
    options = ["--environment", kind, "--trust-domain", "example.org", "--service", "orders", "-o", "json"]
    printed = run(regent.binary, "deploy", "--dir", regent.directory.with_name(f"deploy-{kind}"), *options, *hosts)
    timeouts = json.loads(printed)["timeouts"]
    yield "stated by `regent deploy`, s", timeouts["expected_failover_ms"] / 1000
    layout = ["--profile", timeouts["profile"], "--ttl", f"{timeouts['ttl_ms']}ms"]
    with lab(regent, "--haproxy", "off", "--network", *layout):
        shown = regent.lab("exec", "--", "services", "show", regent.made["service"], "-o", "toml")
        for key, value in timeouts["detection"].items():
            current = re.search(rf"{key} = \d+", shown)
            regent.declare(current[0] if current else key, f"{key} = {value}")
        for fault in "drop", "postmaster":
            yield from gaps(regent.binary, regent, fault, run_count, BRIEFLY_UNDISTURBED_S)
    yield "load average", os.getloadavg()[0]


def gaps(driver: Path, regent: Regent, fault: str, run_count: int, undisturbed_s: int = UNDISTURBED_S) -> Samples:
    words = fault.rpartition(":")[2].replace("+", " --with-node ")
    if fault == "regions:switchover":
        words += " --to-region us,eu"
    command = f"failover --fault {words} --runs {run_count} --undisturbed {undisturbed_s}s"
    with bench(driver, regent, command) as report:
        for one in report["each"]:
            yield f"`{fault}`: gap, s", one["gap_ms"] / 1000 if one["resumed"] else float("inf")
        yield f"`{fault}`: acknowledged rows lost", report["lost_rows"]
    if report["errors"]:
        raise Failed(f"{fault}: writes did not resume in {report['errors']} runs")
