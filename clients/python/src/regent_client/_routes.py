"""The routes of a service.

A node names a primary only while it believes in the lease (C3), and does not say how long that will be. So a primary is
never kept from one call to the next, unless a watch has an open stream on which the node can withdraw it.
"""

import os
import secrets
import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from _regent_proto import routing_pb2 as pb
from _regent_proto.common_pb2 import Locality

from ._channel import Call, Channel
from ._epoch import Epoch
from ._errors import Unavailable
from ._watch import Position, Topic, View


@dataclass(frozen=True)
class Endpoint:
    """An instance. `weight` is its share of the reads of its tier."""

    instance: str
    host: str
    port: int
    weight: int
    lag_bytes: int


@dataclass(frozen=True)
class Routes:
    """The routes at the moment of a node's answer. Ask again for each new connection."""

    # `None`: the service never had a primary.
    epoch: Epoch | None
    # `None`: no instance is known to take writes, and `closed` tells people why.
    write: Endpoint | None
    closed: str
    # The instances that take reads, in tiers. The nearest tier is the first, and a primary the last.
    reads: tuple[tuple[Endpoint, ...], ...]


def endpoint_in(told: pb.RouteEndpoint) -> Endpoint:
    host, _, port = told.address.rpartition(":")
    return Endpoint(told.instance, host.strip("[]"), int(port), told.weight, told.lag_bytes)


def routes_in(told: pb.Routes) -> Routes:
    return Routes(
        epoch=Epoch(told.epoch.incarnation, told.epoch.revision) if told.HasField("epoch") else None,
        write=endpoint_in(told.write) if told.HasField("write") else None,
        closed=told.closed,
        reads=tuple(tuple(map(endpoint_in, tier.endpoints)) for tier in told.reads),
    )


class Resolver:
    """Chooses among the nodes' answers, and never goes back to older routes of a service."""

    def __init__(self) -> None:
        self._newest: dict[str, tuple[Position, Routes]] = {}
        self._lock = threading.Lock()

    def choose(self, answers: Iterator[pb.ResolveResponse]) -> Routes:
        """Takes the first primary. A node without one may be cut off, so the other nodes are asked too."""
        chosen, heard = None, set()
        try:
            for answer in answers:
                routes = routes_in(answer.routes)
                if self.advance(answer.routes.service, (answer.stamp.incarnation, answer.routes.revision), routes):
                    chosen = routes
                if (chosen and chosen.write) or answer.stamp.node in heard:
                    break
                heard.add(answer.stamp.node)
        except Unavailable:
            if chosen is None:
                raise
        if chosen is None:
            raise Unavailable("the nodes that answer have older routes than this client has seen")
        return chosen

    def advance(self, service: str, position: Position, routes: Routes) -> bool:
        """Records `routes`, and returns whether they are the newest that this client has seen.

        An older position counts if its routes are the same. A revision that leaves the routes unchanged reaches a
        watch only a second later, and the watch must not withdraw a healthy primary meanwhile.
        """
        with self._lock:
            if service not in self._newest or position >= self._newest[service][0]:
                self._newest[service] = (position, routes)
            return self._newest[service][1] == routes


class RoutesTopic(Topic[Routes]):
    method = "RoutingService/Watch"

    def __init__(self, service: str, locality: Locality | None, resolver: Resolver) -> None:
        # Each watch needs its own name, or one would acknowledge routes on behalf of another.
        self._router = f"python-{os.getpid()}-{secrets.token_hex(3)}@{socket.gethostname()}"
        self._service, self._resolver = service, resolver
        self.request = pb.WatchRoutesRequest(service=service, client=locality, router=self._router)
        # The epoch of the newest routes.
        self._epoch: Epoch | None = None

    def decoder(self) -> Callable[[bytes], View[Routes] | None]:
        return self._decode

    def _decode(self, encoded: bytes) -> View[Routes] | None:
        message = pb.WatchRoutesResponse.FromString(encoded)
        if not message.HasField("routes"):
            return None
        routes = routes_in(message.routes)
        self._epoch = max(filter(None, (self._epoch, routes.epoch)), default=None)
        rank = 2 * (routes.write is not None) + (not message.routes.reads_unknown)
        return View((message.stamp.incarnation, message.routes.revision), rank, routes)

    def advance(self, view: View[Routes]) -> bool:
        return self._resolver.advance(self._service, view.position, view.value)

    def unknown(self) -> Routes:
        return Routes(self._epoch, None, "no coordinator with current routes is reachable", ())

    def acknowledge(self, channel: Channel, view: View[Routes]) -> None:
        request = pb.AckRoutesRequest(service=self._service, router=self._router, revision=view.position[1])
        if epoch := view.value.epoch:
            request.epoch.incarnation, request.epoch.revision = epoch.incarnation, epoch.revision
        # A lost or refused acknowledgement only makes a switchover wait for its time limit.
        Call(channel, "RoutingService/Ack", lambda _: None).send(request, is_last=True)
