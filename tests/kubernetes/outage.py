"""Times one change of the primary.

| figure      | from                                                         | to                           |
|-------------|--------------------------------------------------------------|------------------------------|
| `rw_s`      | the last row through `-rw`                                   | the next                     |
| `direct_s`  | the last row of any pinned writer                            | the next                     |
| `proxy_s`   | the new primary acknowledges, and the API server has its pod | the first row through `-rw`  |
| `own_s`     | `rw_s` less `proxy_s`: what Regent and its router cause      |                              |
| `longest_s` | as `rw_s`, but also while the old primary returns            |                              |

`proxy_s` is an upper bound of kube-proxy's delay, because it includes the client's retry and login.
"""

import json
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from http.client import HTTPException

import kube
from database import ORDERS, Database
from kube import expect, same
from scenario import Figures
from writer import Writers, writing


@contextmanager
def watching_slice(name: str) -> Iterator[dict[str, float]]:
    """When each address first appeared in an EndpointSlice."""
    seen_at: dict[str, float] = {}
    query = f"?watch=1&resourceVersion=0&fieldSelector=metadata.name={name}"
    with closing(kube.send("GET", "endpointslices", query)) as link:
        events = link.getresponse()

        def read() -> None:
            with suppress(OSError, HTTPException, ValueError):
                for line in events:
                    for endpoint in json.loads(line)["object"].get("endpoints") or []:
                        seen_at.setdefault(endpoint["addresses"][0], time.monotonic())

        reader = threading.Thread(target=read)
        reader.start()
        try:
            yield seen_at
        finally:
            link.sock.shutdown(socket.SHUT_RDWR)
            reader.join()


@dataclass
class Outage:
    writers: Writers
    routed_at: dict[str, float]
    primary: str
    worker: str
    figures: Figures = field(default_factory=dict)

    def ends(self) -> None:
        """Waits until `-rw` leads to a new primary."""
        writers, old = self.writers, self.writers.acks[0].timeline
        writers.flow(above_timeline=old)
        first = next(ack for ack in writers.acks if ack.timeline > old)
        through = next(ack for ack in writers.of("rw") if ack.timeline > old)
        proxy_s = max(0.0, through.acked_at - max(first.acked_at, self.routed_at[through.server]))
        rw_s = writers.gap()
        self.figures |= {"rw_s": rw_s, "direct_s": writers.gap("pinned"), "proxy_s": proxy_s, "own_s": rw_s - proxy_s}


@contextmanager
def outage(kind: str, database: Database = ORDERS, may_lose: bool = False) -> Iterator[Outage]:
    """The block causes one failover or switchover, calls `ends`, and undoes its fault."""
    primary = database.primary()
    with watching_slice(f"{database.name}-rw") as routed_at, writing(database, may_lose) as writers:
        it = Outage(writers, routed_at, primary, database.worker(primary))
        leader = kube.get("pods", kube.get("coordinators", "regent")["status"]["leader"] + "-0")
        it.figures["beside_leader"] = leader["spec"]["nodeName"] == it.worker
        yield it
    it.figures |= {"rows": len(writers.acks), "longest_s": writers.gap()}
    same(writers.promotions(), 1, "promotions")
    budget = kube.get("poddisruptionbudgets", f"{database.name}-primary")["status"]
    same(budget["disruptionsAllowed"], 0, "evictions that the new primary's budget allows")
    last = database.status()["lastOperation"]
    same((last["kind"], last["from"], last["to"]), (kind, primary, database.primary()), "the last operation")
    expect(last["out"] and last["complete"], f"the status does not name both proofs: {last}")
