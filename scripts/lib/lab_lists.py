#!/usr/bin/env -S python3 -B
"""Reads the two lists of labs in .config/nextest.toml.

  scripts/lib/lab_lists.py gate|timed    prints that list as a filter of nextest
  scripts/lib/lab_lists.py check         fails if a line of either list matches no test
"""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def read_lists() -> dict[str, str]:
    profiles = tomllib.loads((ROOT / ".config/nextest.toml").read_text())["profile"]
    timed = next(it for it in profiles["default"]["overrides"] if "threads-required" in it)
    return {"gate": profiles["gate"]["default-filter"], "timed": timed["filter"]}


def check() -> None:
    """Without this check, a renamed lab would silently leave the gate, or get relaxed timeouts."""
    command = ["scripts/nextest", "list", "--message-format=oneline", "--filterset=binary_id(regent::it)"]
    listed = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout
    tests = [line.split()[1] for line in listed.splitlines()]
    for name, text in read_lists().items():
        prefixes = re.findall(r"^[ |]+(\w+::[\w:]*)", text, re.MULTILINE)
        stale = [prefix for prefix in prefixes if not any(test.startswith(prefix) for test in tests)]
        if stale or not prefixes:
            sys.exit(f"error: in .config/nextest.toml, the list of {name} labs names no test with: {', '.join(stale)}")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["gate" | "timed" as wanted]:
            print(read_lists()[wanted])
        case ["check"]:
            check()
        case _:
            sys.exit(__doc__)
