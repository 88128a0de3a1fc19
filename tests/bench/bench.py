"""Measures Regent, with Patroni and Sentinel beside it. The tables go to stdout, and the progress to stderr."""

import os
import signal
import subprocess
import sys
import tempfile
import traceback
from argparse import ArgumentDefaultsHelpFormatter, ArgumentParser, Namespace
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path

import clients
import line
import load
import pooled
import rest
import sentinel
import sites
import verbs
from bare_cluster import BareScript
from cluster import Cluster, Failed, run, say
from large import Large
from patroni_cluster import Patroni
from regent_cluster import Regent
from table import Comparison

PARTS = ["rest", "load", "pgbouncer", "failovers", "timeouts"]
PARTS += ["fleet", "nodes", "routes", "sentinel", "large", "line", "sites"]
# The name, the default, the least value and the meaning.
NUMBERS = [
    ("rest-seconds", 60, 1, "rest: each of its two windows"),
    ("scale", 20, 1, "load: pgbench's scale"),
    ("pairs", 20, 0, "load: pairs of windows with and without the manager"),
    ("pair-seconds", 2, 1, "load: the window with the manager"),
    ("pair-clients", 16, 1, "load: pgbench's clients in these windows"),
    ("clients", 100, 1, "load: busy clients in a role change"),
    ("switchovers", 5, 0, "load: switchovers"),
    ("kills", 5, 0, "load: killed hosts"),
    ("eager", 0, 0, "load: further clients, which try to log in throughout a role change"),
    ("scram-iterations", 4096, 1, "load: iterations that a client computes for each login"),
    ("pooled-switchovers", 20, 1, "pgbouncer: switchovers"),
    ("watch-seconds", 15, 1, "load: time for the throughput to recover"),
    ("peer-runs", 20, 1, "load, sentinel: most pairs and faults of a peer and of --also"),
    ("runs", 5, 1, "failovers, timeouts, routes, sentinel: runs of each fault"),
    ("fleet-seconds", 20, 1, "fleet: the window at rest"),
    ("rounds", 20, 1, "nodes, fleet: lost leaders, lost primaries"),
    ("seconds", 10, 1, "nodes: each load"),
    ("sessions", 100_000, 1, "nodes: sessions that are kept alive"),
    ("lease-seconds", 60, 1, "nodes: how long they are kept alive"),
    ("followers", 10_000, 1, "nodes: followed services"),
    ("site-windows", 3, 1, "sites: windows of each kind of full load"),
    ("site-seconds", 3, 1, "sites: each of these windows"),
    ("handovers", 4, 1, "sites: handovers in each lab"),
    ("takeovers", 1, 0, "sites: takeovers after each kind of fault"),
    ("copy-runs", 3, 1, "large: clones of a standby, and restores"),
]


def parse() -> Namespace:
    epilog = "The environment can set each number too: REGENT_BENCH_LEASE_SECONDS for --lease-seconds."
    parser = ArgumentParser("scripts/bench", None, __doc__, epilog, formatter_class=ArgumentDefaultsHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", default=PARTS, help="what to measure")
    parser.add_argument("--no-patroni", action="store_true", help="rest, load: leave Patroni out")
    parser.add_argument("--warm", action="store_true", help="load: the standbys read pgbench's index before a fault")
    parser.add_argument("--also", type=Path, metavar="BINARY", help="rest, load, failovers: add another Regent")
    parser.add_argument("--faults", default=",".join(verbs.FAULTS), help="failovers: the faults")
    parser.add_argument("--services", default="100,300,1000", help="fleet: its sizes")
    parser.add_argument("--mib", type=int, nargs="+", default=[5120, 512], help="large: the sizes of the database")
    parser.add_argument("--only", nargs="+", default=[""], metavar="WORD", help="large: only steps with such a word")
    for name, default, _, meaning in NUMBERS:
        preset = os.environ.get(f"REGENT_BENCH_{name.upper().replace('-', '_')}", default)
        parser.add_argument(f"--{name}", type=int, default=preset, metavar="N", help=meaning)
    options = parser.parse_intermixed_args()
    options.faults = options.faults.split(",")
    for given, known in (options.parts, PARTS), (options.faults, verbs.FAULTS):
        if unknown := set(given) - set(known):
            parser.error(f"{min(unknown)!r} is none of {', '.join(known)}")
    for name, _, least, _ in NUMBERS:
        if getattr(options, name.replace("-", "_")) < least:
            parser.error(f"--{name} must be at least {least}")
    for binary in options.also, os.environ.get("REGENT_BIN"):
        if binary and not os.access(binary, os.X_OK):
            parser.error(f"{binary} is no program")
    return options


def regent_binary() -> Path:
    if given := os.environ.get("REGENT_BIN"):
        return Path(given).resolve()
    subprocess.run(["scripts/install/need-rust"], check=True, stdout=sys.stderr)
    subprocess.run(["cargo", "build", "--release", "--locked", "--bin", "regent"], check=True)
    return Path(os.environ.get("CARGO_TARGET_DIR", "target"), "release/regent").resolve()


def choose_postgres() -> Path:
    """All contenders get the same programs. Labs read the choice from the environment."""
    if "REGENT_POSTGRES_BIN" not in os.environ:
        found = sorted(Path("/usr/lib/postgresql").glob("??/bin/postgres"))
        os.environ["REGENT_POSTGRES_BIN"] = str(found[-1].parent) if found else run("pg_config", "--bindir").strip()
    return Path(os.environ["REGENT_POSTGRES_BIN"])


class Run:
    def __init__(self, options: Namespace, work: Path) -> None:
        self.options, self.work, self.bin_dir = options, work, choose_postgres()
        self.has_failed = False
        self.regent = Regent("Regent", work / "regent", self.bin_dir, regent_binary())
        self.regents = [self.regent]
        if options.also:
            self.regents.append(Regent("other Regent", work / "other", self.bin_dir, options.also.resolve()))

    @contextmanager
    def step(self, what: str) -> Iterator[None]:
        """A failed step sets the exit code, and the other steps still give their rows."""
        say(what)
        try:
            yield
        except Exception as error:
            self.has_failed = True
            say(f"error: {what}: {error if isinstance(error, Failed) else traceback.format_exc()}")

    def under_load(self, cluster: Cluster, table: Comparison) -> None:
        options = self.options
        most = sys.maxsize if cluster is self.regent else options.peer_runs
        say(f"{cluster.name}: pgbench's tables")
        clients.initialise(cluster, options.scale)
        clients.set_scram_iterations(cluster, options.scram_iterations)
        pairs, kills = (min(options.pairs, most), min(options.kills, most)) if cluster.has_manager else (0, 0)
        if pairs:
            with self.step(f"{cluster.name}: pgbench with and without the manager"):
                table.add(cluster.name, load.overhead(cluster, options.pair_clients, pairs, options.pair_seconds))
        for fault in ["switchover"] * min(options.switchovers, most) + ["killed host"] * kills:
            with self.step(f"{cluster.name}: {fault}"):
                how = options.clients, options.watch_seconds, options.warm, options.eager
                table.add(cluster.name, load.role_change(cluster, fault, *how))

    def compare(self) -> None:
        parts = self.options.parts
        clusters: list[Cluster] = [*self.regents]
        if not self.options.no_patroni:
            subprocess.run(["scripts/install/need-patroni"], check=True, stdout=sys.stderr)
            print(f"- Patroni {version('patroni')}, {run('etcd', '--version').splitlines()[0]}")
            clusters.append(Patroni("Patroni", self.work / "patroni", self.bin_dir))
        if "load" in parts and self.options.switchovers:
            clusters.append(BareScript("bare script", self.work / "bare", self.bin_dir))
        table = Comparison([cluster.name for cluster in clusters])
        try:
            for cluster in clusters:
                with self.step(f"{cluster.name}: a cluster"):
                    try:
                        cluster.up(load.SETTINGS if "load" in parts else {})
                        if "rest" in parts and cluster.has_manager:
                            with self.step(f"{cluster.name}: at rest"):
                                table.add(cluster.name, rest.measure(cluster, self.options.rest_seconds))
                        if "load" in parts:
                            self.under_load(cluster, table)
                    finally:
                        cluster.down()
        finally:
            table.show()

    def pgbouncer(self) -> None:
        subprocess.run(["scripts/install/need-pgbouncer"], check=True, stdout=sys.stderr)
        regent, options, table = self.regent, self.options, Comparison([self.regent.name])
        try:
            regent.up(load.SETTINGS)
            clients.initialise(regent, options.scale)
            table.add(regent.name, pooled.switchovers(regent, options.clients, options.pooled_switchovers))
        finally:
            regent.down()
            table.show()

    def failovers(self) -> None:
        table = Comparison([regent.name for regent in self.regents])
        for regent in self.regents:
            with self.step(f"{regent.name}: failovers"):
                samples = verbs.failovers(self.regent.binary, regent, self.options.faults, self.options.runs)
                table.add(regent.name, samples)
        table.show()

    def timeouts(self) -> None:
        table = Comparison(verbs.ENVIRONMENTS)
        for kind in table.names:
            with self.step(f"failovers with the timeouts for {kind}"):
                table.add(kind, verbs.environment(self.regent, kind, self.options.runs))
        table.show()

    def beside_sentinel(self) -> None:
        subprocess.run(["scripts/install/need-redis"], check=True, stdout=sys.stderr)
        print(f"- {run(sentinel.program(), '--version').split(' sha=')[0]}")
        table = Comparison([self.regent.name, *sentinel.PEERS])
        for turn in range(self.options.runs):
            for fault in sentinel.FAULTS:
                for name in table.names if turn < self.options.peer_runs else table.names[:1]:
                    with self.step(f"{name}: {fault}"):
                        table.add(name, sentinel.trial(self.regent.binary, self.work / "valkey", name, fault))
        table.show()

    def large(self) -> None:
        """The labs begin on the previous major version, because the machine's pgBackRest may know no later one."""
        newer = int(run(self.bin_dir / "postgres", "--version").split()[2].split(".")[0])
        older = Path(run("scripts/other-postgres", newer - 1).strip())
        table, runs = Comparison([f"{mib} MiB" for mib in self.options.mib]), self.options.copy_runs
        for name, mib in zip(table.names, self.options.mib, strict=True):
            lab = Large(Regent(name, self.work / "large", older, self.regent.binary), mib, newer, runs)
            with self.step(f"{name}: a service"):
                try:
                    lab.up()
                    for what, measure in lab.steps().items():
                        if not any(word in what for word in self.options.only):
                            continue
                        lab.settle()
                        with self.step(f"{name}: {what}"):
                            table.add(name, measure())
                finally:
                    lab.regent.down()
        table.show()

    def line(self) -> None:
        table = Comparison([self.regent.name])
        with self.step("the line to another region"):
            table.add(self.regent.name, line.measure(self.regent))
        table.show()

    def all(self) -> None:
        parts = self.options.parts
        files = run("df", "--output=fstype", self.work).split()[-1]
        print(f"- `{' '.join(['scripts/bench', *sys.argv[1:]])}`")
        print(f"- {os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}, files on {files}")
        print(f"- {run(self.bin_dir / 'postgres', '--version').strip()}")
        for regent in self.regents:
            print(f"- {regent.name}: {run(regent.binary, '--version').strip()}", flush=True)
        if "rest" in parts or "load" in parts:
            self.compare()
        if "pgbouncer" in parts:
            with self.step("switchovers behind PgBouncer"):
                self.pgbouncer()
        if "failovers" in parts:
            self.failovers()
        if "sentinel" in parts:
            self.beside_sentinel()
        for own in self.timeouts, self.large, self.line:
            if own.__name__ in parts:
                own()
        for part in verbs.fleet, verbs.nodes, verbs.routes:
            if part.__name__ in parts:
                with self.step(part.__name__):
                    part(self.regent, self.options)
        if "sites" in parts:
            with self.step("an active-active pair"):
                sites.measure(self.regent.binary, self.work / "sites", self.options, self.step)
        say("some steps have failed" if self.has_failed else "done")


def main() -> int:
    options = parse()
    # The exception takes the labs down on its way.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="regent-bench-") as work:
        # PostgreSQL runs as another user, and must be able to enter this directory.
        os.chmod(work, 0o711)
        whole = Run(options, Path(work))
        whole.all()
    return int(whole.has_failed)


if __name__ == "__main__":
    sys.exit(main())
