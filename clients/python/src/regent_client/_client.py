"""The handle on a cluster."""

import math
import re
import socket
import sys
import threading
import time
import weakref
from collections.abc import Sequence
from pathlib import Path
from typing import Self

from _regent_proto import election_pb2 as pb
from _regent_proto.common_pb2 import Locality
from _regent_proto.routing_pb2 import ResolveRequest, ResolveResponse

from ._channel import tls_context
from ._errors import End, LeaseOver, Refused
from ._leader import Leader, LeaderTopic, leader_in
from ._lease import Lease
from ._nodes import Nodes
from ._routes import Resolver, Routes, RoutesTopic
from ._session import Session
from ._watch import Watch


class Client:
    """A handle on a cluster. Threads may share it, but a forked process needs its own.

    `endpoints` has `host:port` of each node, and `ca`, `cert` and `key` are PEM files. `region` and `zone` say where
    this program runs. A call tries the nodes for `timeout` seconds, and can raise `Unavailable` or `Refused`.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        ca: str | Path,
        cert: str | Path,
        key: str | Path,
        region: str = "",
        zone: str = "",
        timeout: float = 5.0,
    ) -> None:
        if sys.platform != "linux":
            raise OSError("Regent's client needs the clocks of Linux")
        if not endpoints or not all(re.fullmatch(r"[^\s,/]+:[0-9]+", one) for one in endpoints):
            raise ValueError(f"endpoints must be a list of host:port, not {endpoints!r}")
        self._nodes = Nodes(endpoints, tls_context(ca, cert, key), timeout)
        self._locality = Locality(region=region, zone=zone) if region or zone else None
        self._resolver = Resolver()
        self._sessions: weakref.WeakSet[Session] = weakref.WeakSet()
        self._sessions_lock = threading.RLock()

    def campaign(
        self,
        election: str,
        value: bytes = b"",
        *,
        wait: float | None = None,
        ttl: float = 10.0,
        fence_budget: float = 0.25,
        priority: int = 0,
        label: str | None = None,
    ) -> Lease:
        """Waits until this program leads `election`. Times are in seconds.

        The cluster waits `ttl` for a renewal. The lease ends `fence_budget` early, which is the time that this program
        needs to stop acting. A higher `priority` goes first in the queue. `label` is for people: by default the host.

        Raises `NotWon` after `wait` in the queue, and `LeaseOver` if the client is closed or its clock is wrong.
        """
        until = math.inf if wait is None else time.monotonic() + wait
        terms = pb.OpenSessionRequest(
            ttl_ms=round(ttl * 1000),
            fence_budget_ms=math.ceil(fence_budget * 1000),
            label=socket.gethostname() if label is None else label,
        )
        bid = pb.CampaignRequest(election=election, value=value, priority=priority, locality=self._locality)
        while True:
            session = Session(self._nodes, terms)
            try:
                with self._sessions_lock:
                    self._sessions.add(session)
                return Lease(session, election, session.win(bid, until))
            except LeaseOver as over:
                session.close()
                # A candidate has not acted yet, so it can queue again with a new session.
                if over.reason not in (End.LAPSED, End.SESSION_GONE, End.RESTORED):
                    raise
            except BaseException:
                session.close()
                raise

    def leader(self, election: str) -> Leader | None:
        """The holder, by a linearizable read. `None`: there is none, or the node cannot prove its lease (C3)."""
        try:
            answer = self._nodes.call("ElectionService/Leader", pb.LeaderRequest(election=election), pb.LeaderResponse)
        except Refused as error:
            if error.code == "NOT_FOUND":
                return None
            raise
        return leader_in(answer.election)

    def observe(self, election: str) -> Watch[Leader | None]:
        """Watches the leader of `election`. The value is `None` while no coordinator can confirm that there is one."""
        return Watch(self._nodes, LeaderTopic(election))

    def routes(self, service: str) -> Routes:
        """Asks the nodes where the writes and reads of `service` go now."""
        request = ResolveRequest(service=service, client=self._locality)
        return self._resolver.choose(self._nodes.answers("RoutingService/Resolve", request, ResolveResponse))

    def watch_routes(self, service: str) -> Watch[Routes]:
        """Watches the routes of `service`. Asking for the next value acknowledges that the last one is applied."""
        return Watch(self._nodes, RoutesTopic(service, self._locality, self._resolver))

    def close(self) -> None:
        """Resigns all leases and campaigns, so stop acting before. Later calls raise `ValueError`.

        It does nothing in a forked child.
        """
        if self._nodes.is_inherited():
            return
        with self._sessions_lock:
            for session in list(self._sessions):
                session.close()
            self._nodes.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
