"""What a cluster costs without clients. Counting costs processor time, so it has a window of its own."""

import time

from cluster import UNDISTURBED_S, Cluster
from processes import Starts, ms_each_second
from table import Samples

# A backend that only logs in lives for several milliseconds.
LOOK_S = 0.001
XID_LOOK_S = 0.025
NEXT_XID = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint"


def xids_each_second(seen_at: dict[int, float], seconds: float) -> float:
    """Times the first and the last increment. A count over 30 s would be off by a tenth at one id in 3 s."""
    initial, *later = seen_at
    span = seen_at[later[-1]] - seen_at[later[0]] if later else 0
    if span < seconds / 2:
        return (max(seen_at) - initial) / seconds
    return (later[-1] - later[0]) / span


def measure(cluster: Cluster, seconds: float) -> Samples:
    time.sleep(UNDISTURBED_S)
    used = ms_each_second(cluster.groups, seconds)
    yield "processor at rest, ms each second", sum(used.values())
    for group, ms in used.items():
        yield f"processor at rest: {group}", ms

    seen_at: dict[int, float] = {}
    # All looks share one transaction, so that a manager cannot take them for an application's commits.
    with cluster.connect() as session, session.transaction():
        starts = Starts(cluster.coordinators() + [one for port in cluster.ports for one in cluster.host(port)])
        began_at = due_at = time.monotonic()
        while (now := time.monotonic()) < began_at + seconds:
            starts.look()
            if now >= due_at:
                seen_at.setdefault(session.execute(NEXT_XID).fetchall()[0][0], now)
                due_at = now + XID_LOOK_S
            time.sleep(LOOK_S)
    yield "processes started at rest, each second", starts.count / seconds
    yield "unidentified processes and threads of the machine, each second", starts.unknown_count / seconds
    yield "transaction ids used at rest, each day", xids_each_second(seen_at, seconds) * 86_400
