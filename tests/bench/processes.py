"""Processor time and starts of processes, as Linux reports them."""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from psutil import NoSuchProcess, Process

Groups = Callable[[], dict[str, list[Process]]]


def tree(root: Process) -> list[Process]:
    return [root, *root.children(recursive=True)]


def send(processes: list[Process], signal: int) -> None:
    for process in processes:
        with suppress(NoSuchProcess):
            process.send_signal(signal)


def used_ms(process: Process) -> float:
    """The process's own time is exact to the nanosecond. Linux rounds the sums of its ended children to 10 ms."""
    clock = (~process.pid << 3) | 2  # The result of clock_getcpuclockid(3), which Python lacks.
    times = process.cpu_times()
    return time.clock_gettime_ns(clock) / 1e6 + float(times.children_user + times.children_system) * 1e3


def snapshot(groups: Groups) -> tuple[float, dict[str, float]]:
    """Parents are read first, so a child that ends meanwhile fails the attempt, and is never counted twice."""
    for _ in range(100):
        with suppress(NoSuchProcess, OSError):
            used = {name: sum(map(used_ms, members)) for name, members in groups().items()}
            return time.monotonic(), used
    raise ProcessLookupError("a process of the cluster has ended")


def ms_each_second(groups: Groups, seconds: float) -> dict[str, float]:
    began_at, before = snapshot(groups)
    time.sleep(seconds)
    ended_at, after = snapshot(groups)
    return {name: (after[name] - before[name]) / (ended_at - began_at) for name in after}


def newest_pid() -> int:
    return int(Path("/proc/loadavg").read_text().split()[-1])


class Starts:
    """Counts the new descendants of some processes. The kernel's own counter includes threads and other programs."""

    def __init__(self, parents: list[Process]) -> None:
        self.family = {parent.pid for parent in parents}
        self.newest = newest_pid()
        self.pid_max = int(Path("/proc/sys/kernel/pid_max").read_text())
        self.pending: list[int] = []
        self.count = 0
        # Processes and threads of the whole machine that ended before a look.
        self.unknown_count = 0

    def look(self) -> None:
        # A pid is taken shortly before it appears in /proc, so it gets a second look.
        self.unknown_count += sum(not self.identify(pid) for pid in self.pending)
        last, self.newest = self.newest, newest_pid()
        if last <= self.newest:
            pids = [*range(last + 1, self.newest + 1)]
        else:  # Linux wraps around to 300.
            pids = [*range(last + 1, self.pid_max), *range(300, self.newest + 1)]
        self.pending = [pid for pid in pids if not self.identify(pid)]

    def identify(self, pid: int) -> bool:
        try:
            status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
        except OSError:
            return False
        if int(status["Tgid"]) == pid and int(status["PPid"]) in self.family and pid not in self.family:
            self.family.add(pid)
            self.count += 1
        return True
