"""Records payments exactly once across failovers, with psycopg 3. See docs/applications.md.

    regent routes export orders --format psycopg --database app > psycopg.conninfo
    echo payment-1 | python payments.py psycopg.conninfo

Each line of the input is a request ID, which is printed once its payment is committed. PGUSER and PGPASSWORD give the
login.
"""

import random
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.errors import Diagnostic, InFailedSqlTransaction, NoActiveSqlTransaction
from psycopg.pq import TransactionStatus
from psycopg_pool import ConnectionPool, PoolTimeout

RETRY_FOR_S = 30
RECORD_REQUEST = """
    INSERT INTO requests (id) VALUES (%s)
    ON CONFLICT (id) DO UPDATE SET attempts = requests.attempts + 1
    RETURNING attempts"""


class OutcomeUnknown(Exception):
    """The write may or may not have been committed. It is safe to repeat it with the same request ID."""


def attempts_within(seconds: float) -> Iterator[float]:
    """Yields the remaining time before each attempt, and pauses between attempts."""
    deadline = time.monotonic() + seconds
    pause = 0.1
    while (remaining := deadline - time.monotonic()) > 0:
        yield remaining
        # The pause is random and doubles up to one second, so that retrying clients do not overload the servers.
        time.sleep(random.uniform(pause / 2, pause))
        pause = min(2 * pause, 1)


class RetryingConnection(psycopg.Connection):
    """Keeps looking for the primary, because the pool waits for a second or more after each failed attempt."""

    @classmethod
    def connect(cls, *args: Any, **kwargs: Any) -> Self:
        for _ in attempts_within(10):
            with suppress(psycopg.OperationalError):
                return super().connect(*args, **kwargs)
        return super().connect(*args, **kwargs)


class Database:
    def __init__(self, conninfo: str) -> None:
        parameters = conninfo_to_dict(conninfo)
        self.hosts = list(zip(str(parameters["host"]).split(","), str(parameters["port"]).split(","), strict=True))
        self.pool = ConnectionPool(conninfo, connection_class=RetryingConnection, kwargs=self._host_list, open=False)

    def _host_list(self) -> dict[str, str]:
        hosts, ports = zip(*self.hosts, strict=True)
        return {"host": ",".join(hosts), "port": ",".join(ports)}

    def write(self, request_id: str, work: Callable[[psycopg.Connection], object]) -> None:
        """Commits `work` once for this request ID.

        `work` may run several times, so it must only use the database. It must not commit or roll back.
        """
        error = None
        for earlier_count, remaining in enumerate(attempts_within(RETRY_FOR_S)):
            with suppress(PoolTimeout), self.pool.connection(timeout=remaining) as connection:
                address = (connection.info.host, str(connection.info.port))
                is_new = False
                try:
                    is_new = connection.execute(RECORD_REQUEST, [request_id]).fetchone() == (1,)
                    if is_new:
                        work(connection)
                    if self._commit(connection):
                        return
                except Exception as caught:
                    if not connection.broken:
                        if is_new and earlier_count == 0:
                            raise
                        # This attempt is rolled back, but an earlier attempt or call may have been committed.
                        raise OutcomeUnknown(request_id) from caught
                    error = caught
                    # The idle connections lead to the same host, and each would need its own timeout to fail.
                    # New connections try that host last.
                    self.hosts = sorted(self.hosts, key=address.__eq__)
                    self.pool.drain()
        raise OutcomeUnknown(request_id) from error

    @staticmethod
    def _commit(connection: psycopg.Connection) -> bool:
        """Returns False if the commit gave a warning, as it does when its wait for the standbys is cancelled."""
        # In both of these states, COMMIT would commit nothing and still report success.
        if connection.info.transaction_status == TransactionStatus.IDLE:
            raise NoActiveSqlTransaction("the work ended the transaction")
        if connection.info.transaction_status == TransactionStatus.INERROR:
            raise InFailedSqlTransaction("the work ignored an error, which aborted the transaction")
        notices: list[str | None] = []

        def record_notice(notice: Diagnostic) -> None:
            notices.append(notice.sqlstate)

        connection.add_notice_handler(record_notice)
        try:
            connection.commit()
        finally:
            connection.remove_notice_handler(record_notice)
        return "01000" not in notices


def pay(database: Database, request_id: str) -> None:
    try:
        database.write(request_id, lambda it: it.execute("INSERT INTO payments VALUES (%s, 100)", [request_id]))
    except (OutcomeUnknown, psycopg.Error) as error:
        cause = f", caused by {error.__cause__!r}" if error.__cause__ else ""
        print(f"{request_id} is not confirmed: {error!r}{cause}", file=sys.stderr)
    else:
        sys.stdout.write(f"{request_id}\n")
        sys.stdout.flush()


def serve(database: Database) -> None:
    with database.pool, ThreadPoolExecutor(max_workers=4) as workers:
        for line in sys.stdin:
            workers.submit(pay, database, line.strip())


if __name__ == "__main__":
    serve(Database(Path(sys.argv[1]).read_text().strip()))
