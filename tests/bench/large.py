"""One service at several sizes: its pauses, its clones and restores beside the bare tools, and its agents' memory."""

import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path
from signal import SIGKILL
from typing import NamedTuple

from clients import Writer
from cluster import HOST, UNDISTURBED_S, Failed, free_ports, run, say, wait_for
from processes import send, tree
from regent_cluster import Regent
from table import Samples

MIB = 1 << 20
# Eight such rows fill a page. They have 400 random bytes, so a backup is about half as large as the data.
ROWS = (
    "SELECT n, rpad((SELECT string_agg(encode(sha512((n * 4 + i)::text::bytea), 'base64'), '') "
    "FROM generate_series(0, 3) i), 960, 'x') FROM generate_series({}, {}) n"
)
ROWS_PER_MIB = 1_024
ROWS_PER_COMMIT = 32_768
# The first table has half of the rows, and these share the others.
SMALL_TABLES = 10
KILL_AT = 0.8
LOG_LINES = 60
# The pause of one role change varies by half.
ROLE_CHANGES = 3
# A step with the whole database fits into this time.
PATIENCE_S = 1_800
# The interval between checks for the end of a timed step.
POLL_S = 0.02
AS_POSTGRES = ["setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups"] if os.geteuid() == 0 else []


def files_below(directory: Path) -> Iterator[tuple[Path, os.stat_result]]:
    for folder, _, names in os.walk(directory):
        for name in names:
            with suppress(OSError):
                yield Path(folder, name), os.lstat(Path(folder, name))


class BareTimes(NamedTuple):
    """Seconds until the copying tool has exited, and until a server on its copy accepts connections."""

    copied_s: float
    started_s: float


def compare(what: str, seconds: float, bare: BareTimes) -> Samples:
    yield f"{what}, s", seconds
    yield f"{what}: the tool alone, s", bare.copied_s
    yield f"{what}: the tool and a server start, s", bare.started_s
    yield f"{what}: against the tool alone", seconds / bare.copied_s
    yield f"{what}: against the tool and a server start", seconds / bare.started_s


class Large:
    """A lab with an archive, on the version before `newer`, and a writer."""

    def __init__(self, regent: Regent, mib: int, newer: int, copy_runs: int) -> None:
        self.regent, self.mib, self.newer, self.copy_runs = regent, mib, newer, copy_runs
        self.agent_mib = 0.0
        self.bare = regent.directory / "bare"

    def up(self) -> None:
        regent = self.regent
        regent.up({"shared_buffers": "128MB"}, "--backups", "--upgrade-to", str(self.newer))
        regent.sql("CREATE TABLE written (run int, id int, PRIMARY KEY (run, id))")
        rows = self.mib * ROWS_PER_MIB
        for number, count in enumerate([rows // 2] + [rows // 2 // SMALL_TABLES] * SMALL_TABLES):
            regent.sql(f"CREATE TABLE large_{number} (id bigint PRIMARY KEY, body text)")
            for first in range(0, count, ROWS_PER_COMMIT):
                regent.sql(f"INSERT INTO large_{number} {ROWS.format(first, min(first + ROWS_PER_COMMIT, count) - 1)}")
            regent.sql(f"VACUUM (FREEZE, ANALYZE) large_{number}")
        self.bare.mkdir()
        owner = (regent.directory / "pg1").stat()
        os.chown(self.bare, owner.st_uid, owner.st_gid)

    def verb(self, *words: object) -> str:
        return self.regent.lab("exec", "--", *words)

    def database(self, verb: str, *words: object) -> str:
        said = self.verb("database", verb, self.regent.made["service"], *words, "--reason", "benchmark")
        say(said)
        return said

    def instance(self, port: int) -> Path:
        return Path(self.regent.made["instances"][self.regent.ports.index(port)]["data_dir"]).parent

    def standbys(self) -> list[int]:
        primary = self.regent.primary()
        return [port for port in self.regent.ports if port != primary]

    @contextmanager
    def healing(self) -> Iterator[None]:
        """Starts the dead agents. The lab's own wait is too short for a large clone."""
        words = [self.regent.binary, "lab", "heal", "--dir", self.regent.directory]
        with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as heal:
            try:
                yield
            finally:
                heal.terminate()

    def settle(self) -> None:
        """Waits for a whole service, and notes the memory of its agents."""
        with self.healing():
            self.verb("wait", self.regent.made["service"], "--within", f"{PATIENCE_S}s")
        for port in self.regent.ports:
            status = Path(f"/proc/{self.regent.manager(port).pid}/status").read_text()
            self.agent_mib = max(self.agent_mib, int(status.split("VmHWM:")[1].split()[0]) / 1024)

    def evict(self) -> None:
        """Takes the lab's large files out of the page cache."""
        os.sync()
        for path, stat in files_below(self.regent.directory):
            if stat.st_size >= MIB:
                with suppress(OSError), path.open("rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def under_writer(self, what: str, work: Callable[[], object], keeps_rows: bool = True) -> tuple[float, float]:
        """The seconds of the work, and the longest pause of the writer."""
        say(what)
        self.evict()
        with closing(Writer(self.regent)) as writer:
            wait_for("the writer", lambda: writer.acks)
            began_at = time.time()
            try:
                work()
            except Failed:
                # The lab's end removes its logs.
                for log in sorted(self.regent.directory.glob("*/*.log")):
                    say("\n".join([str(log), *log.read_text(errors="replace").splitlines()[-LOG_LINES:]]))
                raise
            ended_at = time.time()
            wait_for("writes", lambda: writer.acks[-1].at > ended_at + 1)
        if keeps_rows and (lost_count := writer.lost_count()):
            raise Failed(f"{what}: {lost_count} acknowledged rows are lost")
        pause = max(later.at - one.at for one, later in pairwise(writer.acks) if later.at > began_at)
        say(f"{what}: {ended_at - began_at:.2f} s, with a pause of {pause:.2f} s")
        return ended_at - began_at, pause

    def role_changes(self) -> Samples:
        regent = self.regent

        def change(kills: bool) -> None:
            time.sleep(UNDISTURBED_S)
            old = regent.primary()
            if kills:
                send(regent.host(old), SIGKILL)
            else:
                regent.switch_over(old)
            wait_for("another primary", lambda: regent.primary() != old, every_s=1)

        for _ in range(ROLE_CHANGES):
            self.settle()
            yield "switchover: pause, s", self.under_writer("switchover", lambda: change(False))[1]
            self.settle()
            yield "killed host: pause, s", self.under_writer("killed host", lambda: change(True))[1]

    def time_bare(self, what: str, fill: Callable[[Path], object], count: int = 1) -> BareTimes:
        """Fills `count` directories in parallel without Regent, and starts a server on each."""
        pg_ctl = self.regent.bin_dir / "pg_ctl"

        def one(port: int) -> BareTimes:
            copy, began_at = self.bare / str(port), time.monotonic()
            fill(copy)
            copied_at = time.monotonic()
            own = f"-p {port} -k {copy} -c listen_addresses= -c archive_mode=off"
            own += " -c primary_conninfo= -c synchronous_standby_names="
            # A restored server must not report that it is ready before it has finished recovery.
            own += " -c hot_standby=off" if (copy / "recovery.signal").exists() else ""
            run(*AS_POSTGRES, pg_ctl, "start", "--no-wait", "-D", copy, "-l", copy / "bare.log", "-o", own)
            wait_for("the bare server", lambda: "\nready" in (copy / "postmaster.pid").read_text(), POLL_S)
            return BareTimes(copied_at - began_at, time.monotonic() - began_at)

        self.settle()
        times: list[BareTimes] = []
        try:
            with ThreadPoolExecutor(count) as pool:
                self.under_writer(f"{what}, bare", lambda: times.extend(pool.map(one, free_ports(count))))
        finally:
            for copy in self.bare.iterdir():
                if (copy / "postmaster.pid").exists():
                    run(*AS_POSTGRES, pg_ctl, "stop", "-D", copy, "-m", "immediate")
                shutil.rmtree(copy)
        return BareTimes(max(it.copied_s for it in times), max(it.started_s for it in times))

    def wipe(self, port: int) -> None:
        """The host loses its data while it is off."""
        send(self.regent.host(port), SIGKILL)
        name = self.instance(port).name
        wait_for("a sync set without it", lambda: name not in self.regent.sql("SHOW synchronous_standby_names")[0][0])
        shutil.rmtree(self.instance(port) / "data")

    def clone(self, port: int, source: str) -> None:
        """Starts the agent of an empty host, and waits until its standby serves reads."""
        log = self.instance(port) / "agent.log"
        seen, deadline = log.stat().st_size, time.monotonic() + PATIENCE_S
        with self.healing():
            while "opening to clients: done" not in (said := log.read_bytes()[seen:].decode()):
                if time.monotonic() > deadline:
                    raise Failed(f"the clone does not end: {said[-2000:]}")
                time.sleep(POLL_S)
        say(said)
        if f"cloned this instance from={source}" not in said:
            raise Failed(f"the clone is not of {source}")

    def base_backup(self, port: int, copy: Path) -> None:
        dsn = f"host={HOST} port={port} user=regent_replication sslmode=require"
        passfile = f"PGPASSFILE={self.instance(port) / 'regent.pgpass'}"
        program = self.regent.bin_dir / "pg_basebackup"
        run(*AS_POSTGRES, "env", passfile, program, "-X", "stream", "-c", "fast", "-d", dsn, "-D", copy)

    def back_up(self) -> None:
        config = self.instance(self.regent.primary()) / "agent.toml"
        run(self.regent.binary, "agent", "backup", "--config", config)

    def restore_backup(self, copy: Path) -> None:
        config = self.regent.directory / "archive/pgbackrest.conf"
        words = [f"--config={config}", f"--stanza={self.regent.made['service']}", f"--pg1-path={copy}"]
        run(*AS_POSTGRES, "pgbackrest", *words, "--archive-mode=off", "restore")

    def clone_of_standby(self) -> Samples:
        what, (port, source) = "clone of a standby", self.standbys()
        for _ in range(self.copy_runs):
            self.wipe(port)
            seconds, _ = self.under_writer(what, lambda: self.clone(port, self.instance(source).name))
            yield from compare(what, seconds, self.time_bare(what, partial(self.base_backup, source)))

    def clone_of_archive(self) -> Samples:
        self.back_up()
        what, port = "clone of the archive", self.standbys()[0]
        self.wipe(port)
        seconds, _ = self.under_writer(what, lambda: self.clone(port, "the archive"))
        yield from compare(what, seconds, self.time_bare(what, self.restore_backup))

        whole = sum(stat.st_size for _, stat in files_below(self.instance(port) / "data/base"))
        copy = self.instance(port) / "data.regent-copy/base"

        def until_the_kill() -> None:
            deadline = time.monotonic() + PATIENCE_S
            with self.healing():
                while sum(stat.st_size for _, stat in files_below(copy)) < KILL_AT * whole:
                    if time.monotonic() > deadline:
                        raise Failed("the clone does not reach the point of its kill")
                    time.sleep(0.05)
                send(tree(self.regent.manager(port)), SIGKILL)

        self.wipe(port)
        what = f"{what}, killed at {KILL_AT:.0%}"
        before_s, _ = self.under_writer(what, until_the_kill)
        done = {path.relative_to(copy): stat for path, stat in files_below(copy)}
        after_s, _ = self.under_writer(f"{what}: the rest", lambda: self.clone(port, "the archive"))
        final = self.instance(port) / "data/base"
        kept = {(path.relative_to(final), stat.st_ctime_ns) for path, stat in files_below(final)}
        again = sum(stat.st_size for path, stat in done.items() if (path, stat.st_ctime_ns) not in kept)
        yield f"{what}: share that was done", sum(stat.st_size for stat in done.values()) / whole
        yield f"{what}: share that is written again", again / whole
        yield f"{what}: both attempts against one whole clone", (before_s + after_s) / seconds

    def restore(self) -> Samples:
        what = "restore of three instances"
        for _ in range(self.copy_runs):
            self.back_up()
            # The bare restores run first, because Regent's restore adds a timeline that they would have to replay.
            bare = self.time_bare(what, self.restore_backup, len(self.regent.ports))
            seconds, pause = self.under_writer(what, lambda: self.database("restore", "--to", "end", "--yes"), False)
            yield f"{what}: pause, s", pause
            yield from compare(what, seconds, bare)
            self.settle()
            self.database("discard", "--yes")

    def upgrade(self, way: str) -> Samples:
        words = "upgrade", "--to", self.newer, "--way", way, "--yes"
        seconds, pause = self.under_writer(f"{way} upgrade", lambda: self.database(*words))
        yield f"{way} upgrade: pause, s", pause
        yield f"{way} upgrade, s", seconds
        self.settle()
        self.database("back", "--yes")
        self.settle()
        self.database("discard", "--yes")

    def memory(self) -> Samples:
        yield "the largest agent: peak memory, MiB", self.agent_mib

    def steps(self) -> dict[str, Callable[[], Samples]]:
        """Each begins with a whole service. The first clone comes before the first backup."""
        return {
            "role changes": self.role_changes,
            "a clone of a standby": self.clone_of_standby,
            "clones of the archive": self.clone_of_archive,
            "a restore": self.restore,
            "a logical upgrade": partial(self.upgrade, "logical"),
            "a physical upgrade": partial(self.upgrade, "physical"),
            "memory": self.memory,
        }
