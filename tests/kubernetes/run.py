"""Runs scenarios on a cluster that is up. A failure gives exit code 1; a missed goal shows only in the table."""

import argparse
import importlib
import json
import shutil
import sys
import time
import traceback
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

import kube
import manual
from database import ORDERS
from kube import Failed, say
from report import Result, table
from scenario import SCENARIOS

# In the order in which they run.
MODULES = """first_day chart failovers absences volumes changes daily mistakes catalog sources upgrades neighbours fence
    certificates nodes last_day"""
for module in MODULES.split():
    importlib.import_module(f"scenarios.{module}")

EVIDENCE = {
    "resources.yaml": "kubectl get coordinators,postgreses,endpointslices -A -o yaml",
    "pods.txt": "kubectl get pods,pvc,pdb,svc -A -o wide; kubectl get events -A --sort-by .lastTimestamp",
    "regent.txt": "timeout 20 kubectl exec deploy/regent-cli -- sh -c "
    "'regent status; regent explain orders; regent operations list'",
}


def save_evidence(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for worker in kube.WORKERS:
        # Pods come and go during the copy.
        with suppress(OSError):
            shutil.copytree(kube.DISKS / worker / "log", folder / worker, symlinks=True, dirs_exist_ok=True)
    for name, line in EVIDENCE.items():
        (folder / name).write_text(kube.shell(f"({line}) 2>&1 || true"))


def stolen_s() -> float:
    """The processor time that a hypervisor has withheld. Much of it spoils the times, and can cause failovers."""
    return int(Path("/proc/stat").read_text().split()[8]) / 100


def prepare(has_cooldown: bool) -> None:
    """Undoes the faults that a failed scenario has left, or installs the product."""
    kube.cluster("repair")
    # The pods of a failed scenario's namespace would leave no CPU for the next one.
    keep = "default,regent-system,kube-system,kube-public,kube-node-lease"
    kube.shell(f"kubectl delete namespace -l 'kubernetes.io/metadata.name notin ({keep})' --timeout 200s")
    for worker in kube.WORKERS:
        kube.patch("nodes", worker, {"unschedulable": None})
    if not kube.select("deployments", namespace="regent-system"):
        manual.follow("Install")
    if "orders" not in kube.select("postgreses"):
        manual.follow("Create a database")
    ORDERS.change(policy={"failover_cooldown_ms": None if has_cooldown else 0})
    ORDERS.settle()


def run_once(name: str, result: Result, out: Path, has_cooldown: bool) -> bool:
    """Returns whether the scenario could begin."""
    number, started_at, has_begun = len(result.passes) + len(result.failures) + 1, time.monotonic(), False
    try:
        prepare(has_cooldown)
        has_begun = True
        say(f"{name} {number}")
        before = stolen_s()
        figures = (SCENARIOS[name].body() or {}) | {"stolen_s": stolen_s() - before}
        figures = {key: round(value, 3) for key, value in figures.items()}
        result.passes.append(figures)
        say(f"{name} {number} passed in {time.monotonic() - started_at:.0f} s {figures}")
    except Exception as error:
        result.failures.append(str(error) if isinstance(error, Failed) else traceback.format_exc())
        say(f"{name} {number} FAILED{'' if has_begun else ' before it began'}: {result.failures[-1]}")
        save_evidence(out / f"{name}-{number}")
        (out / f"{name}-{number}" / "failure.txt").write_text(traceback.format_exc())
    return has_begun


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/kubernetes", description=__doc__, allow_abbrev=False)
    parser.add_argument("names", nargs="*", metavar="SCENARIO", default=list(SCENARIOS))
    parser.add_argument("--runs", type=int, default=10, help="of each timed scenario (10)")
    parser.add_argument("--keep", action="store_true", help="use a cluster that is up, and leave it up")
    parser.add_argument("--no-load", action="store_true", help="with --keep: leave the workers' images as they are")
    parser.add_argument("--no-cooldown", action="store_true", help="time each failure as if it were the first")
    parser.add_argument("--list", action="store_true", help="only list the scenarios")
    asked = parser.parse_args()
    if unknown := set(asked.names) - SCENARIOS.keys():
        parser.error(f"no scenario {', '.join(unknown)}: see --list")
    if asked.runs < 1:
        parser.error("--runs must be at least 1")
    if asked.list:
        print(*(f"{name:26} {SCENARIOS[name].body.__doc__}" for name in asked.names), sep="\n")
        return 0
    out = kube.ROOT / "target/kubernetes" / time.strftime("%Y%m%dT%H%M%S")
    out.mkdir(parents=True)
    if not asked.no_load:
        kube.cluster("load", manual.IMAGE, manual.NEW_IMAGE)
    results = {name: Result(SCENARIOS[name].goal) for name in asked.names}
    for name in (name for name, result in results.items() for _ in range(asked.runs if result.goal else 1)):
        has_begun = run_once(name, results[name], out, not asked.no_cooldown)
        (out / "results.json").write_text(json.dumps(results, default=asdict, indent=1))
        (out / "results.md").write_text(table(results))
        if not has_begun:
            say("the database does not recover, so no other scenario can run")
            break
    print(f"\n{table(results)}\nResults and logs: {out}")
    return any(result.failures for result in results.values())


if __name__ == "__main__":
    sys.exit(main())
