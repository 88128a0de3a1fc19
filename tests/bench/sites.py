"""An active-active pair: its throughput, its replication lag, and the pauses of a handover and of a takeover."""

import ctypes
import itertools
import json
import math
import random
import threading
import time
from argparse import Namespace
from bisect import bisect_left
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from pathlib import Path
from signal import SIGKILL, SIGSTOP
from statistics import median, quantiles
from typing import Any, NamedTuple, TypeVar

import psycopg
from clients import EVERY_S, RUN_NUMBERS, Pgbench
from cluster import Failed, run, wait_for
from load import rate
from processes import send
from psutil import NoSuchProcess, Process
from psycopg.conninfo import make_conninfo
from regent_cluster import Regent
from table import Comparison, Samples

T = TypeVar("T")
Step = Callable[[str], AbstractContextManager[None]]

# A site needs PostgreSQL 17 or later, which the other parts do not.
POSTGRES_VERSION = 18
LOOPBACK = "--sites --instances eu:3,us:3"
REGIONS = f"{LOOPBACK} --network --regions eu:2,us:2,ap:1 --delay eu-us=40ms --profile wan --ttl 6s"
# pgbench ends at its first refused write, so it stays in `emea` and `amer`, and only `probed` is handed over.
DECLARATION = """name = "shop"
topology = "active-active"
sites = ["orders-eu", "orders-us"]
database = "app"
partitions = [
  { name = "emea", value = 1, home = "orders-eu" },
  { name = "amer", value = 2, home = "orders-us" },
  { name = "probed", value = 3, home = "orders-us" },
]
"""
SCHEMA = """
CREATE TABLE accounts (id int, part int NOT NULL, balance bigint NOT NULL DEFAULT 0, PRIMARY KEY (id, part));
CREATE TABLE pgbench_history (run int, client int, part int NOT NULL,
    id bigint GENERATED ALWAYS AS IDENTITY (INCREMENT BY 16), PRIMARY KEY (run, id, part));
CREATE TABLE probes (run int, id int, part int NOT NULL, PRIMARY KEY (run, id, part))"""
# The clients of both sites together. Each has its own accounts, so that no client waits for another's locks.
CLIENT_COUNT, ACCOUNTS_PER_CLIENT = 16, 1000
TRANSACTION = f"""\\set account :client_id * {ACCOUNTS_PER_CLIENT} + random(1, {ACCOUNTS_PER_CLIENT})
BEGIN;
UPDATE accounts SET balance = balance + 1 WHERE id = :account AND part = current_setting('bench.part')::int;
INSERT INTO pgbench_history (run, client, part) VALUES (:run, :client_id, current_setting('bench.part')::int);
END;
"""
# With this pause before each transaction, the clients commit up to 500 times a second.
STEADY = "\\set think random(0, 60)\n\\sleep :think ms\n" + TRANSACTION
# Updates the block of 100 accounts that contains the chosen one.
BATCH = TRANSACTION.replace("BEGIN;", "\\set account (:account - 1) / 100 * 100\nBEGIN;").replace(
    "id = :account", "id > :account AND id <= :account + 100"
)
WARM_UP_S, LAG_S, READ_EVERY_S = 1, 8, 0.002
FAULTS = ["power failure", "isolated site"]


class Site(Regent):
    """One site of a lab. Its clients run in its own region, so the delay between regions is not in their times."""

    def __init__(self, lab: Regent, region: str, part: int) -> None:
        super().__init__(f"orders-{region}", lab.directory, lab.bin_dir, lab.binary)
        self.region, self.part, self.password, self.network = region, part, lab.password, lab.made.get("network")
        self.instances = [one for one in lab.made["instances"] if one["zone"].startswith(f"{region}-")]
        self.nodes = [one for one in lab.made["nodes"] if one["zone"].startswith(f"{region}-")]

    def dsn(self, *ports: int) -> str:
        """Always lists all instances of the site, because in a lab with a network they have the same port."""
        hosts, numbers = (",".join(str(one[key]) for one in self.instances) for key in ("host", "port"))
        return make_conninfo(super().dsn(0), host=hosts, port=numbers, options=f"-c bench.part={self.part}")

    def inside(self, start: Callable[[], T]) -> T:
        """A socket or a process stays in the network namespace of the thread that has created it."""

        def enter_and_start() -> T:
            if self.network:
                with open(f"/run/netns/{self.network['id']}-{self.instances[0]['id']}") as space:
                    if ctypes.CDLL(None).setns(space.fileno(), 0):
                        raise Failed(f"a client cannot enter the region {self.region}")
            return start()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(enter_and_start).result()

    def connect(self, *ports: int) -> psycopg.Connection[tuple[Any, ...]]:
        return self.inside(super().connect)

    def pgbench(self, client_count: int) -> Pgbench:
        return self.inside(lambda: Pgbench(self, 0, client_count))

    def servers(self) -> list[Process]:
        """All processes that the lab runs in the region, without pgbench."""
        assert self.network
        machines = [one["id"] for one in self.instances] + [f"node-{one['id']}" for one in self.nodes]
        pids = [pid for one in machines for pid in run("ip", "netns", "pids", f"{self.network['id']}-{one}").split()]
        found = []
        for pid in pids:
            with suppress(NoSuchProcess):
                if (process := Process(int(pid))).name() != "pgbench":
                    found.append(process)
        return found

    def arrived_count(self, pgbench: Pgbench) -> int:
        return int(self.sql(f"SELECT count(*) FROM pgbench_history WHERE run = {pgbench.run}")[0][0])

    def wait_for_run(self, number: int) -> None:
        query = f"SELECT 1 FROM probes WHERE run = {number}"
        with self.connect() as session:
            wait_for(f"the other site's changes in {self.name}", lambda: session.execute(query).fetchone(), 0.02)


class Write(NamedTuple):
    id: int
    sent_at: float
    at: float


class Prober:
    """Inserts rows of the partition `probed` in one site. It keeps its session when the site refuses a row."""

    def __init__(self, site: Site) -> None:
        self.site, self.run = site, next(RUN_NUMBERS)
        self.acks: list[Write] = []
        self.closed = threading.Event()
        self.thread = threading.Thread(target=self.write, daemon=True)
        self.thread.start()

    def write(self) -> None:
        ids = itertools.count()
        while not self.closed.wait(EVERY_S):
            with suppress(psycopg.OperationalError), self.site.connect() as session:
                while not self.closed.wait(EVERY_S):
                    row, sent_at = next(ids), time.time()
                    with suppress(psycopg.errors.ReadOnlySqlTransaction):
                        session.execute("INSERT INTO probes VALUES (%s, %s, 3)", (self.run, row))
                        self.acks.append(Write(row, sent_at, time.time()))

    def first_after(self, since: float) -> Write:
        wait_for(f"a write in {self.site.name}", lambda: self.acks and self.acks[-1].sent_at > since, 0.05)
        return next(ack for ack in self.acks if ack.sent_at > since)

    def close(self) -> None:
        self.closed.set()
        self.thread.join(10)


def missing_in(site: Site, client: Pgbench | Prober) -> list[float]:
    """Returns the times of the acknowledged transactions of a closed client that the site lacks."""
    if isinstance(client, Prober):
        ids = {row[0] for row in site.sql(f"SELECT id FROM probes WHERE run = {client.run}")}
        return [ack.at for ack in client.acks if ack.id not in ids]
    # Replication keeps the order of commits, so a site has the first transactions of each of pgbench's clients.
    rows = site.sql(f"SELECT client, count(*) FROM pgbench_history WHERE run = {client.run} GROUP BY 1")
    counts, missing = {row[0]: row[1] for row in rows}, []
    for at, number in client.acks():
        counts[number] = counts.get(number, 0) - 1
        if counts[number] < 0:
            missing.append(at)
    return missing


class Pair:
    def __init__(self, lab: Regent) -> None:
        self.lab, self.eu, self.us = lab, Site(lab, "eu", 1), Site(lab, "us", 2)
        for site in self.eu, self.us:
            site.sql(SCHEMA)
        ids = f"generate_series(1, {CLIENT_COUNT * ACCOUNTS_PER_CLIENT})"
        self.eu.sql(f"INSERT INTO accounts SELECT * FROM {ids} id, generate_series(1, 2) part")

    def other(self, site: Site) -> Site:
        return self.us if site is self.eu else self.eu

    def command(self, *words: object) -> str:
        return self.lab.lab("exec", "--", *words)

    def shown(self) -> Any:
        return json.loads(self.command("partitions", "list", "shop", "-o", "json"))["pairs"][0]

    def join(self) -> None:
        """Makes a pair of the two services, which were independent until now."""
        file = self.lab.directory / "shop.toml"
        file.write_text(DECLARATION)
        self.command("services", "apply", "--file", file)
        regent = self.lab.binary, "lab", "exec", "--dir", self.lab.directory, "--"
        run("env", f"PGPASSWORD={self.lab.password}", *regent, "partitions", "add", "shop", "--dsn", "user=admin")
        self.move_home()

    def move_home(self) -> None:
        wait_for("a pair that allows handovers", lambda: not self.shown()["busy"], 0.5)
        self.command("partitions", "move", "shop", "--home", "--reason", "benchmark")

    @contextmanager
    def load(self, sites: list[Site], script: str) -> Iterator[dict[Site, Pgbench]]:
        (self.lab.directory / "pgbench.sql").write_text(script)
        with ExitStack() as stack:
            loads = {site: stack.enter_context(closing(site.pgbench(CLIENT_COUNT // len(sites)))) for site in sites}
            for pgbench in loads.values():
                pgbench.wait_until_busy()
            time.sleep(WARM_UP_S)
            yield loads

    def drain(self, sites: list[Site]) -> None:
        """Waits until a new row of each site has reached the other site, and with it all earlier commits."""
        marks = {site: next(RUN_NUMBERS) for site in sites}
        for site, mark in marks.items():
            site.sql(f"INSERT INTO probes VALUES ({mark}, 0, {site.part})")
        for site, mark in marks.items():
            self.other(site).wait_for_run(mark)

    def verify(self, *clients: Pgbench | Prober) -> None:
        self.drain([self.eu, self.us])
        for site in self.eu, self.us:
            if count := sum(len(missing_in(site, client)) for client in clients):
                raise Failed(f"{site.name} lacks {count} acknowledged transactions")

    def alone(self, seconds: int) -> Samples:
        with self.load([self.eu], TRANSACTION) as loads:
            began_at = time.time()
            time.sleep(seconds)
            loads[self.eu].check()
        times = [at for at, _ in loads[self.eu].acks()]
        yield "one site without a pair: commits each second", rate(times, began_at, seconds)

    def full_load(self, label: str, sites: list[Site], script: str, seconds: int) -> Samples:
        """No prober runs here, because it would take CPU time from the load."""

        def arrivals() -> dict[Site, tuple[int, float]]:
            return {site: (self.other(site).arrived_count(one), time.time()) for site, one in loads.items()}

        with self.load(sites, script) as loads:
            before = arrivals()
            time.sleep(seconds)
            after = arrivals()
            for pgbench in loads.values():
                pgbench.check()
        stopped_at = time.time()
        self.drain(sites)
        drained_s = time.time() - stopped_at
        self.verify(*loads.values())
        committed = applied = lag_s = 0.0
        for site, pgbench in loads.items():
            (first_count, began_at), (last_count, ended_at) = before[site], after[site]
            times = [at for at, _ in pgbench.acks()]
            committed += rate(times, began_at, ended_at - began_at)
            applied += (last_count - first_count) / (ended_at - began_at)
            lag_s = max(lag_s, ended_at - times[min(last_count, len(times) - 1)])
        yield f"{label}: commits each second", committed
        yield f"{label}: commits that the other site applies each second", applied
        yield f"{label}: lag at the end of the full load, s", lag_s
        yield f"{label}: time to catch up after it, s", drained_s

    def lag(self, link: str) -> Samples:
        # The newest row of the prober that each read has found in the other site, and the time of its answer.
        reads: list[tuple[int, float]] = []
        with self.load([self.eu, self.us], STEADY) as loads, closing(Prober(self.us)) as prober:
            began_at = prober.first_after(0).at
            query = f"SELECT coalesce(max(id), -1) FROM probes WHERE run = {prober.run}"
            with self.eu.connect() as session:

                def has_all_rows() -> bool:
                    if time.time() > began_at + LAG_S:
                        prober.close()
                    reads.append((session.execute(query).fetchall()[0][0], time.time()))
                    return prober.closed.is_set() and reads[-1][0] >= prober.acks[-1].id

                wait_for("the prober's rows in the other site", has_all_rows, READ_EVERY_S)
            for pgbench in loads.values():
                pgbench.check()
        self.verify(prober, *loads.values())
        lags = [1e3 * (reads[bisect_left(reads, (ack.id,))][1] - ack.at) for ack in prober.acks]
        times = sorted(at for pgbench in loads.values() for at, _ in pgbench.acks())
        yield f"{link}: steady load, commits of pgbench each second", rate(times, began_at, LAG_S)
        yield f"{link}: rows whose lag was measured", len(lags)
        yield f"{link}: median lag, ms", median(lags)
        yield f"{link}: 99th percentile of the lag, ms", quantiles(lags, n=100)[-1]

    def handovers(self, link: str, count: int) -> Samples:
        with ExitStack() as stack:
            loads = stack.enter_context(self.load([self.eu, self.us], STEADY))
            old, new = (stack.enter_context(closing(Prober(site))) for site in (self.us, self.eu))
            old.first_after(0)
            for _ in range(count):
                # The random part varies the phase of the agents' timers.
                time.sleep(random.uniform(0.2, 0.6))
                began_at = time.time()
                self.command("partitions", "move", "shop/probed", "--to", new.site.name, "--reason", "benchmark")
                ended_at = time.time()
                first = new.first_after(began_at)
                require_one_writer(old, first)
                yield f"{link}: pause of a handover, s", first.at - old.acks[-1].at
                yield f"{link}: duration of `partitions move`, s", ended_at - began_at
                old, new = new, old
            for pgbench in loads.values():
                pgbench.check()
        self.verify(old, new, *loads.values())

    def approve_takeover(self) -> tuple[float, Any]:
        """Approves the request as soon as it appears. Returns when it appeared, and the request."""
        request: dict[str, Any] = {}

        def is_requested() -> bool:
            # No coordinator answers during an election.
            with suppress(Failed):
                takeover = self.shown()["takeover"]
                if takeover and takeover["phase"] == "approval" and not takeover["over"]:
                    request.update(takeover["approval"])
            return bool(request)

        wait_for("the approval request", is_requested)
        requested_at = time.time()
        self.command("approve", "shop", request["id"], "--reason", "benchmark")
        return requested_at, request

    def takeover(self, fault: str) -> Samples:
        with ExitStack() as stack:
            loads = stack.enter_context(self.load([self.eu, self.us], STEADY))
            old, new = (stack.enter_context(closing(Prober(site))) for site in (self.us, self.eu))
            old.first_after(0)
            time.sleep(1 + random.random())
            loads[self.us].check()
            # The servers are frozen until the cut is in place, so that the other region sees no closed connection.
            servers = self.us.servers() if fault == "power failure" else []
            fault_at = time.time()
            try:
                send(servers, SIGSTOP)
                self.lab.lab("cut", self.us.region)
            finally:
                send(servers, SIGKILL)
            requested_at, request = self.approve_takeover()
            first = new.first_after(fault_at)
            time.sleep(1)
            loads[self.eu].check()
        require_one_writer(old, first)
        lost = sorted(missing_in(self.eu, old) + missing_in(self.eu, loads[self.us]))
        span_s = lost[-1] - lost[0] if lost else 0
        bound_s = math.inf if request["loss"]["ms"] is None else request["loss"]["ms"] / 1e3
        own = [at for at, _ in loads[self.eu].acks() if at > fault_at - 1]
        own_gap_s = max(later - one for one, later in itertools.pairwise(own))
        yield f"{fault}: until the approval request, s", requested_at - fault_at
        yield f"{fault}: until the surviving site accepts the lost site's writes, s", first.at - fault_at
        yield f"{fault}: longest gap in the surviving site's own partition, s", own_gap_s
        yield f"{fault}: acknowledged transactions lost", len(lost)
        yield f"{fault}: their span, s", span_s
        yield f"{fault}: the bound shown, s", bound_s
        if not span_s <= bound_s < math.inf:
            raise Failed("Regent has shown no bound on the loss, or one that is too low")
        if missing_in(self.eu, new) or missing_in(self.eu, loads[self.eu]):
            raise Failed("the surviving site has lost its own transactions")


def require_one_writer(old: Prober, first: Write) -> None:
    if old.acks[-1].sent_at > first.at:
        raise Failed(f"{old.site.name} has accepted a write after the other site's first one")


@contextmanager
def two_services(lab: Regent, options: str) -> Iterator[Pair]:
    """`Regent.up` cannot make this lab, because it passes `--haproxy`, which conflicts with `--sites`."""
    try:
        words = "lab", "up", "--dir", lab.directory, "-o", "json", *options.split()
        lab.made = json.loads(run("env", f"REGENT_POSTGRES_BIN={lab.bin_dir}", lab.binary, *words))
        lab.password = lab.made["password"]
        yield Pair(lab)
    finally:
        lab.down()


def measure(binary: Path, directory: Path, options: Namespace, step: Step) -> None:
    bin_dir = Path(run("scripts/other-postgres", POSTGRES_VERSION).strip())
    print(f"- the sites: {run(bin_dir / 'postgres', '--version').strip()}", flush=True)
    lab, table = Regent("Regent", directory, bin_dir, binary), Comparison(["Regent"])

    def add(what: str, samples: Samples) -> None:
        with step(what):
            table.add(lab.name, samples)

    def steady(pair: Pair, link: str) -> None:
        add(f"{link}: replication lag", pair.lag(link))
        add(f"{link}: handovers", pair.handovers(link, options.handovers))

    with step("two sites on loopback"), two_services(lab, LOOPBACK) as pair:
        for _ in range(options.site_windows):
            add("full load without a pair", pair.alone(options.site_seconds))
        pair.join()
        windows = [("pair, one site writes", [pair.eu]), ("pair, both sites write", [pair.eu, pair.us])]
        for label, sites in windows * options.site_windows:
            add(label, pair.full_load(label, sites, TRANSACTION, options.site_seconds))
        steady(pair, "loopback")
        # The batches come last, because they leave many dead rows behind.
        label = "pair, one site writes batches"
        add(label, pair.full_load(label, [pair.eu], BATCH, options.site_seconds))
    with step("two sites in two regions"), two_services(lab, REGIONS) as pair:
        pair.join()
        steady(pair, "80 ms round trip")
        for turn, fault in enumerate(FAULTS * options.takeovers):
            if turn:
                lab.heal()
            pair.move_home()
            add(f"takeover: {fault}", pair.takeover(fault))
    table.show()
