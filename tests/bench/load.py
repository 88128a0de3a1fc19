"""A cluster under pgbench: what its manager costs, and what clients see of a role change."""

import math
import random
import time
from bisect import bisect_left
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import pairwise
from signal import SIGKILL

import psycopg
from clients import Eager, Pgbench, Writer
from cluster import UNDISTURBED_S, Cluster, Failed, wait_for
from processes import ms_each_second, send
from table import Samples

# A checkpoint in one window of a pair would outweigh the manager, so the WAL may grow large.
SETTINGS = {"max_connections": "200", "max_wal_size": "4GB"}
# The throughput before a fault is the mean of so many seconds.
BASELINE_S = 5
# Regent's fencer ends a primary whose agent is frozen for about twice as long, even in a pause.
UNMANAGED_S = 1


def rate(times: list[float], since: float, seconds: float) -> float:
    return (bisect_left(times, since + seconds) - bisect_left(times, since)) / seconds


def overhead(cluster: Cluster, client_count: int, pair_count: int, seconds: float) -> Samples:
    """One pgbench runs through all windows, which are with and without the manager in turn."""
    pairs = []
    own = {"own": [one for name, group in cluster.groups().items() if name != "PostgreSQL" for one in group]}
    with closing(Pgbench(cluster, cluster.primary(), client_count)) as pgbench:
        pgbench.wait_until_busy()
        for _ in range(pair_count):
            time.sleep(UNDISTURBED_S)
            managed_at = time.time()
            used = ms_each_second(lambda: own, seconds)
            with cluster.unmanaged():
                pairs.append((managed_at, time.time()))
                time.sleep(UNMANAGED_S)
            pgbench.check()
            yield "processor of coordinators and managers under pgbench, ms each second", used["own"]
    times = [at for at, _ in pgbench.acks()]
    for managed_at, unmanaged_at in pairs:
        with_manager, without = rate(times, managed_at, seconds), rate(times, unmanaged_at, UNMANAGED_S)
        if not without:
            raise Failed("PostgreSQL committed nothing without its manager")
        yield f"pgbench with {client_count} clients, transactions each second", with_manager
        yield "pgbench, against the same servers without the manager", with_manager / without
        control = rate(times, managed_at - UNMANAGED_S, UNMANAGED_S)
        yield "the same ratio with the manager in both windows", with_manager / control if control else math.inf


def warm(cluster: Cluster, standby: int) -> None:
    """Replay brings the changed pages of the table into a standby's buffers, but not those of the index."""
    dsn = cluster.dsn(standby).replace("read-write", "standby")
    with psycopg.connect(dsn, password=cluster.password, options="-c enable_seqscan=off") as session:
        session.execute("SELECT count(aid) FROM pgbench_accounts")


def role_change(cluster: Cluster, fault: str, client_count: int, watch_s: float, warms: bool, eager: int) -> Samples:
    """The busy clients reconnect when the writer has found the new primary, so their logins are not in the gap."""
    cluster.heal()
    old = cluster.primary()
    with ExitStack() as stack:
        before = stack.enter_context(closing(Pgbench(cluster, old, client_count)))
        writer = stack.enter_context(closing(Writer(cluster)))
        before.wait_until_busy()
        for standby in set(cluster.ports) - {old} if warms else ():
            warm(cluster, standby)
        # The random part varies the phase of the managers' timers.
        time.sleep(UNDISTURBED_S + random.random())
        before.check()
        if eager:
            stack.enter_context(closing(Eager(cluster, old, eager)))
        pool = stack.enter_context(ThreadPoolExecutor())
        fault_at = time.time()
        if fault == "switchover":
            struck = pool.submit(cluster.switch_over, old)
        else:
            struck = pool.submit(send, cluster.host(old), SIGKILL)
        wait_for("a new primary", lambda: writer.moved.wait(0.5) or struck.done() and struck.exception(), 0)
        after = stack.enter_context(closing(Pgbench(cluster, writer.acks[-1].port, client_count)))
        struck.result()
        after.wait_until_busy()
        time.sleep(watch_s)
        after.check()

    gaps = [(one, later) for one, later in pairwise(writer.acks) if later.at > fault_at]
    last, first = next((one, later) for one, later in gaps if later.port != old)
    old_times = [at for at, _ in before.acks()]
    baseline = rate(old_times, fault_at - BASELINE_S, BASELINE_S)
    times = [at for at, _ in after.acks()]
    recovered_at = next((at for at in times if rate(times, at, 1) >= 0.9 * baseline), math.inf)
    lost_count = writer.lost_count() + before.lost_count() + after.lost_count()
    yield f"{fault} under {client_count} busy clients: gap, s", first.at - last.at
    # A fast shutdown ends the sessions one by one, so the gap also depends on when it reaches the writer's session.
    yield f"{fault}: time without a commit by any client, s", first.at - max(last.at, old_times[-1])
    yield f"{fault}: the writer's login within the gap, s", first.login_s
    yield f"{fault}: reconnects of the busy clients after the gap, s", times[0] - first.at
    # A warmer cache of the candidate could shorten only this part.
    yield f"{fault}: from their first commit to 90 % of the throughput, s", recovered_at - times[0]
    yield f"{fault}: from the gap's start to 90 % of the throughput, s", recovered_at - last.at
    settled = rate(times, times[0] + watch_s / 2, watch_s / 2)
    yield f"{fault}: throughput in the second half of the watch, against before", settled / baseline
    yield f"{fault}: longest other gap, s", max(later.at - one.at for one, later in gaps if one is not last)
    yield f"{fault}: acknowledged rows checked", len(writer.acks) + len(old_times) + len(times)
    yield f"{fault}: acknowledged rows lost", lost_count
    if lost_count:
        raise Failed(f"{fault}: {lost_count} acknowledged rows are lost")
