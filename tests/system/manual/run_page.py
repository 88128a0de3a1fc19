#!/usr/bin/env python3
"""Runs the commands of a manual page, and checks that they print the output that the page shows.

    tests/system/manual/run_page.py [--update] docs/tutorial.md

It uses the `regent` on PATH. tests/README.md describes how a page marks its commands and their output.
"""

from __future__ import annotations

import argparse
import contextlib
import difflib
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from select import select

ROOT = Path(__file__).resolve().parents[3]
# The longest step of any page is a major upgrade, which takes about a minute on a busy machine.
STEP_LIMIT_S = 300
RETRY_LIMIT_S = 60
# With --update the page's output may be outdated, so the wait only gives the lab time to settle.
UPDATE_RETRY_LIMIT_S = 8
OMITTED = "..."

BLOCK = re.compile(
    r"^(?P<indent> *)```(?P<info>[^\n]*)\n(?P<body>.*?)^ *```"
    r"|^ *<!-- test(?P<options>[^:\n]*):(?P<hidden>.*?)-->",
    re.MULTILINE | re.DOTALL,
)
# Values that differ between runs: a word with a digit (and its unit), or the letter of a zone.
VALUE = re.compile(
    r"[\w.:+/-]*\d[\w.:+/-]*(?: (?:ms|s|min|seconds?|minutes?|bytes?|[KMG]i?B|B)\b)?|(?<![\w'])[abc](?![\w'])"
)


@dataclass
class Output:
    """A block of output on the page, and its place in the page's text."""

    text: str
    indent: str
    start: int
    end: int


@dataclass
class Step:
    line: int
    commands: str
    options: list[str]
    output: Output | None = None

    def expected_status(self) -> int:
        codes = [int(option.removeprefix("exit=")) for option in self.options if option.startswith("exit=")]
        return codes[0] if codes else 0


def without_indent(text: str, indent: str) -> str:
    return "".join(line.removeprefix(indent) for line in text.splitlines(keepends=True))


def steps_of(page: str) -> list[Step]:
    steps: list[Step] = []
    for block in BLOCK.finditer(page):
        line = page.count("\n", 0, block.start()) + 1
        if block["hidden"] is not None:
            steps.append(Step(line, block["hidden"], block["options"].split()))
            continue
        info, body = block["info"].split(), without_indent(block["body"], block["indent"])
        if info[:2] == ["sh", "test"]:
            steps.append(Step(line, body, info[2:]))
        elif info == ["text", "output"]:
            if not steps or steps[-1].output:
                sys.exit(f"error: the output in line {line} does not follow a command")
            steps[-1].output = Output(body, block["indent"], *block.span("body"))
    return steps


def masked(text: str) -> str:
    """The text without the values and the line breaks that differ between runs."""
    one_line = " ".join(re.sub("---+", "---", text).split())
    return re.sub(r"#(?:,? #)+", "#", VALUE.sub("#", one_line))


def is_printed(line: str, printed: str) -> bool:
    return all(masked(part) in masked(printed) for part in line.split(OMITTED))


def missing_lines(step: Step, printed: str) -> list[str]:
    """The order of lines is not compared, because it can depend on which standby was promoted."""
    shown = step.output.text.splitlines() if step.output else []
    return [line for line in shown if not is_printed(line, printed)]


def updated(shown: str, printed: str) -> str:
    """The new text of an output block. An excerpt stays an excerpt, and only its outdated lines change."""
    if OMITTED not in shown:
        return printed
    lines = []
    for line in shown.splitlines():
        if not is_printed(line, printed):
            line = (difflib.get_close_matches(line, printed.splitlines(), 1, 0) or [line])[0]
        lines.append(line + "\n")
    return "".join(lines)


class Shell:
    """One bash for the whole page, so that a step sees the variables and the directory of earlier steps."""

    def __init__(self, scratch: Path) -> None:
        self.scratch = scratch
        environment = {**os.environ, "SOURCE": str(ROOT), "SCRATCH": str(scratch), "NO_COLOR": "1"}
        self.process = subprocess.Popen(
            ["bash"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=scratch,
            env=environment,
            start_new_session=True,
        )
        assert self.process.stdin
        self.process.stdin.write('. "$SOURCE/tests/system/manual/prelude.sh"\n')

    def run(self, commands: str) -> tuple[int | None, str]:
        """Returns the status of the first command that failed (None after a timeout), and the output."""
        assert self.process.stdin and self.process.stdout
        script, log = self.scratch / ".step", self.scratch / ".output"
        # A new file, because a background job of an earlier step may still write to the old one.
        log.unlink(missing_ok=True)
        body = commands.replace("/tmp/", f"{self.scratch}/")
        script.write_text(f"page_step() {{\ntrap 'return $?' ERR\n{body}\n}}\n")
        self.process.stdin.write(f". '{script}' >'{log}' 2>&1 || exit\n")
        self.process.stdin.write(f"page_step >'{log}' 2>&1 </dev/null; echo $?; trap - ERR\n")
        self.process.stdin.flush()
        has_ended = select([self.process.stdout], [], [], STEP_LIMIT_S)[0]
        status = self.process.stdout.readline().strip() if has_ended else ""
        printed = log.read_text(errors="replace").replace(f"{self.scratch}/", "/tmp/")
        return int(status) if status else None, printed

    def close(self) -> None:
        """Stops the page's background jobs, and the labs that it left running."""
        for lab in self.scratch.glob("*/lab.json"):
            subprocess.run(["regent", "lab", "down", "--dir", lab.parent], capture_output=True, check=False)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


def run_step(shell: Shell, step: Step, *, update: bool) -> tuple[int | None, str]:
    limit_s = (UPDATE_RETRY_LIMIT_S if update and step.output else RETRY_LIMIT_S) if "retry" in step.options else 0
    deadline = time.monotonic() + limit_s
    is_blank = step.output is not None and not step.output.text.strip()
    while True:
        status, printed = shell.run(step.commands)
        is_as_shown = status == step.expected_status() and not is_blank and not missing_lines(step, printed)
        if is_as_shown or status is None or time.monotonic() >= deadline:
            return status, printed
        time.sleep(0.3)


def run_page(path: Path, shell: Shell, *, update: bool) -> list[str]:
    """Returns the failures. A failed command ends the run, because later steps depend on it."""
    page = path.read_text()
    steps = steps_of(page)
    failures = [] if steps else [f"{path} marks no commands for this test"]
    changes: list[tuple[Output, str]] = []
    for step in steps:
        place = f"{path}:{step.line}"
        if "root" in step.options and os.geteuid() != 0:
            print(f"NOT RUN: {place} needs root")
            continue
        began = time.monotonic()
        status, printed = run_step(shell, step, update=update)
        print(f"== {place} ({time.monotonic() - began:.1f} s)\n{step.commands.strip()}\n--\n{printed}", flush=True)
        if status != step.expected_status():
            failures.append(f"{place}: " + ("the step did not finish" if status is None else f"exit status {status}"))
            break
        missing = missing_lines(step, printed)
        if step.output and (missing or not step.output.text.strip()):
            if update:
                changes.append((step.output, updated(step.output.text, printed)))
            else:
                failures += [f"{place}: not printed: {line}" for line in missing or ["(the block is empty)"]]
    if changes and path.read_text() != page:
        return [*failures, f"{path} changed during the run, so it was not updated"]
    for output, text in reversed(changes):
        indented = "".join((output.indent + line).rstrip() + "\n" for line in text.splitlines())
        page = page[: output.start] + indented + page[output.end :]
    if changes:
        path.write_text(page)
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("page", type=Path)
    parser.add_argument("--update", action="store_true", help="write the real output into empty and outdated blocks")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("error: terminated"))
    with tempfile.TemporaryDirectory(prefix="page") as directory:
        # PostgreSQL runs as its own user when the test runs as root.
        os.chmod(directory, 0o755)
        shell = Shell(Path(directory))
        try:
            failures = run_page(arguments.page, shell, update=arguments.update)
        finally:
            shell.close()
    if failures:
        sys.exit("\n".join(f"error: {failure}" for failure in failures))


if __name__ == "__main__":
    main()
