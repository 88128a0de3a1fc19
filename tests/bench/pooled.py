"""Switchovers under pgbench's clients behind PgBouncer. No client may see an error."""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import TextIO

from clients import Pgbench
from cluster import HOST, Failed, free_ports, wait_for
from regent_cluster import Regent
from table import Samples

# The clients are busy again for so long before the next switchover.
BETWEEN_S = 1


@contextmanager
def running(words: list[str | Path], log: TextIO) -> Iterator[None]:
    env = os.environ | {"PGPASSWORD": "console"}
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=log, env=env) as process:
        try:
            yield
        finally:
            process.terminate()


@contextmanager
def pgbouncer(regent: Regent) -> Iterator[int]:
    """Runs PgBouncer as docs/routing.md says, and gives its port."""
    directory, port, service = regent.directory / "pool", free_ports(1)[0], regent.made["service"]
    databases, users, config = (directory / name for name in ("databases.ini", "users.txt", "pgbouncer.ini"))
    directory.mkdir()
    users.write_text(f'"app" "{regent.password}"\n"regent" "console"\n')
    owner = ["setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups"] if os.geteuid() == 0 else []
    if owner:
        shutil.chown(directory, "postgres")
    regent.await_routers()
    sync: list[str | Path] = [regent.binary, "lab", "exec", "--as", "router", "--dir", regent.directory, "--"]
    sync += ["pgbouncer-sync", service, "--database", "app", "--databases-file", databases]
    sync += ["--admin", f"host={directory} port={port} user=regent"]
    export = ["routes", "export", service, "--format", "pgbouncer", "--write", f"{HOST}:{port}"]
    export += ["--databases-file", databases, "--users-file", users, "--socket", directory]
    config.write_text(regent.lab("exec", "--", *export))
    with ExitStack() as stack:
        log = stack.enter_context((directory / "log").open("w"))
        stack.enter_context(running(sync, log))
        wait_for("the file of databases", databases.exists)
        stack.enter_context(running([*owner, shutil.which("pgbouncer") or "/usr/sbin/pgbouncer", config], log))
        wait_for("PgBouncer", lambda: regent.connect(port).close() is None)
        yield port


def has_moved(regent: Regent, old: int) -> bool:
    return regent.primary() != old


def switchovers(regent: Regent, client_count: int, count: int) -> Samples:
    began_at = []
    with pgbouncer(regent) as port, closing(Pgbench(regent, port, client_count, protocol="simple")) as pgbench:
        pgbench.wait_until_busy()
        for _ in range(count):
            time.sleep(BETWEEN_S)
            old = regent.primary()
            began_at.append(time.time())
            regent.switch_over(old)
            wait_for("another primary", partial(has_moved, regent, old), every_s=BETWEEN_S)
            regent.heal()
            pgbench.check()
        time.sleep(BETWEEN_S)
        pgbench.check()
    times = [at for at, _ in pgbench.acks()]
    for since, until in pairwise([*began_at, time.time()]):
        gaps = (later - one for one, later in pairwise(times) if since < later <= until)
        yield f"switchover under {client_count} busy clients of PgBouncer: gap, s", max(gaps)
    lost_count = pgbench.lost_count()
    yield "PgBouncer: switchovers without an error", count
    yield "PgBouncer: acknowledged rows checked", len(times)
    yield "PgBouncer: acknowledged rows lost", lost_count
    if lost_count:
        raise Failed(f"PgBouncer: {lost_count} acknowledged rows are lost")
