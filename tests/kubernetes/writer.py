"""Clients that write all the while, and remember each acknowledged row.

| writer | runs on               | connects to  | waits for an answer |
|--------|-----------------------|--------------|---------------------|
| rw     | the client            | `-rw`        | 300 ms              |
| pinned | the instance's worker | one instance | while TCP lives     |
| late   | the primary's worker  | the primary  | while TCP lives     |

A pinned writer is on the cut-off side of each partition. Together the pinned writers show the outage without a Service
that has to move. The late writer holds an idle session, and uses it when another instance has acknowledged: by then
the pinned writer's session is usually stuck in a commit.
"""

import ctypes
import select
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from typing import Any

import history
import kube
import psycopg2
from database import Database
from history import Ack
from kube import expect, wait
from psycopg2.extensions import POLL_OK, POLL_READ

CLONE_NEWNET = 0x40000000
PAUSE_S = 0.025
DIAL_S = 0.1
ANSWER_S = 0.3
FOREVER = float("inf")
KEEPALIVES = {"keepalives_idle": 1, "keepalives_interval": 1, "tcp_user_timeout": 3000}
# The name of a WAL file begins with the timeline. A major upgrade begins them again, so the version stands in front.
INSERT = """INSERT INTO remembered VALUES ('{}')
    RETURNING host(inet_server_addr()),
      left(current_setting('server_version_num'), 2) || left(pg_walfile_name(pg_current_wal_lsn()), 8)"""


def enter(machine: str) -> None:
    """Moves this thread into the network of a machine's current boot."""
    pid = (kube.DISKS / machine / "pid").read_text().partition(" ")[0]
    with open(f"/proc/{pid}/ns/net") as network:
        if ctypes.CDLL(None, use_errno=True).setns(network.fileno(), CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), "setns")


class Writers:
    def __init__(self, database: Database) -> None:
        self.database = database
        self.login = database.login()
        self.acks: list[Ack] = []
        self.connected: set[str] = set()
        self.stop = threading.Event()
        self.started_at = time.monotonic()

    def complete(self, link: Any, patience: float) -> None:
        while (state := link.poll()) != POLL_OK:
            end = time.monotonic() + patience
            reads, writes = ([link], []) if state == POLL_READ else ([], [link])
            while not any(select.select(reads, writes, [], ANSWER_S)):
                if self.stop.is_set() or time.monotonic() >= end:
                    raise TimeoutError

    @contextmanager
    def session(self, machine: str, address: str, patience: float) -> Iterator[Any]:
        enter(machine)
        try:
            link = psycopg2.connect(hostaddr=address, async_=True, **self.login, **KEEPALIVES)
        finally:
            # A socket stays in the network in which it was made.
            enter("client")
        with closing(link):
            if not any(select.select([], [link], [], DIAL_S)):
                raise TimeoutError
            self.complete(link, patience)
            yield link

    def ask(self, link: Any, query: str, patience: float) -> Any:
        cursor = link.cursor()
        cursor.execute(query)
        self.complete(link, patience)
        return cursor.fetchone()

    def insert(self, writer: str, link: Any, patience: float) -> None:
        key, sent_at = uuid.uuid4().hex, time.monotonic()
        server, timeline = self.ask(link, INSERT.format(key), patience)
        self.acks.append(Ack(key, writer, server, int(timeline, 16), sent_at, time.monotonic()))

    def write_through_service(self, address: str) -> None:
        while not self.stop.wait(PAUSE_S):
            with suppress(psycopg2.Error, OSError), self.session("client", address, ANSWER_S) as link:
                self.insert("rw", link, ANSWER_S)
                while not self.stop.wait(PAUSE_S):
                    self.insert("rw", link, ANSWER_S)

    def write_pinned(self, worker: str, address: str) -> None:
        while not self.stop.wait(DIAL_S):
            with suppress(psycopg2.Error, OSError), self.session(worker, address, FOREVER) as link:
                self.connected.add(address)
                while self.ask(link, "SELECT pg_is_in_recovery()", FOREVER)[0]:
                    if self.stop.wait(PAUSE_S):
                        return
                self.insert("pinned", link, FOREVER)
                while not self.stop.wait(PAUSE_S):
                    self.insert("pinned", link, FOREVER)

    def write_late(self, worker: str, address: str) -> None:
        with suppress(psycopg2.Error, OSError), self.session(worker, address, FOREVER) as link:
            self.insert("late", link, FOREVER)
            self.connected.add("late")
            while self.acks[-1].timeline == self.acks[0].timeline:
                if self.stop.wait(PAUSE_S):
                    return
            self.insert("late", link, FOREVER)

    def of(self, writer: str) -> list[Ack]:
        return [ack for ack in self.acks if ack.writer == writer]

    def flow(self, above_timeline: int = 0, within: float = 60) -> None:
        """Waits for ten more rows through `-rw`."""
        seen = len(self.acks)

        def count() -> int:
            return sum(ack.writer == "rw" and ack.timeline > above_timeline for ack in self.acks[seen:])

        wait(f"rows through -rw on a timeline above {above_timeline}", lambda: count() >= 10, within, every=0.1)

    def promotions(self) -> int:
        """Those that led to a row. A promotion can skip numbers of timelines."""
        return len({ack.timeline for ack in self.acks}) - 1

    def gap(self, writer: str = "rw") -> float:
        """The longest outage until now, or until the last row if the writers have stopped."""
        end = self.acks[-1].acked_at if self.stop.is_set() else time.monotonic()
        return history.longest_gap(self.of(writer), self.started_at, end)

    def figures(self) -> dict[str, float]:
        return {"rows": len(self.acks), "rw_s": self.gap()}

    def check_rows(self, service: str = "") -> bool:
        lost = history.lost(self.acks, set(self.database.rows("SELECT key FROM remembered", service)))
        expect(not lost, f"{len(lost)} acknowledged rows are missing, first {lost[:1]}")
        return True


@contextmanager
def writing(database: Database, may_lose: bool = False) -> Iterator[Writers]:
    """Writes during the block and until the database is whole again. Then each instance must have every row."""
    database.rows("CREATE TABLE IF NOT EXISTS remembered (key text PRIMARY KEY)")
    writers = Writers(database)
    places = {name: (pod["spec"]["nodeName"], kube.address(name)) for name, pod in database.pods().items()}
    with ThreadPoolExecutor(len(places) + 2) as pool:
        try:
            jobs = [pool.submit(writers.write_pinned, *place) for place in places.values()]
            jobs.append(pool.submit(writers.write_late, *places[database.primary()]))
            jobs.append(pool.submit(writers.write_through_service, kube.address(f"{database.name}-rw")))
            wait("a session of each writer", lambda: len(writers.connected) == len(places) + 1, 20, every=0.1)
            writers.flow()
            writers.started_at = time.monotonic()
            yield writers
            database.settle()
            writers.flow()
        finally:
            writers.stop.set()
    for job in jobs:
        job.result()
    twice = history.two_primaries(writers.acks)
    expect(not twice, f"two instances acknowledged: {twice}")
    if not may_lose:
        writers.check_rows()
        wait("all rows on each instance", lambda: all(writers.check_rows(name) for name in database.pods()), 30)


@contextmanager
def undisturbed(database: Database) -> Iterator[Writers]:
    """As `writing`, and no PostgreSQL may restart."""
    started = database.everywhere("SELECT pg_postmaster_start_time()")
    with writing(database) as writers:
        yield writers
    kube.same(database.everywhere("SELECT pg_postmaster_start_time()"), started, "the starts of PostgreSQL")
    expect(writers.gap() < 1, f"writes paused for {writers.gap():.2f} s")
