"""The thread that renews one session, and changes to another node when its node falls silent.

No lease lasts too long if this thread is late or dead: the program asks the holder clock itself (C1).
A stream to each node stays open. So a change of node needs no handshake, and late answers still count.
"""

import logging
import math
import threading
import time
from contextlib import suppress
from queue import Empty, SimpleQueue

from _regent_proto import election_pb2 as pb

from . import _clock
from ._channel import Call, Channel
from ._connection import Status
from ._errors import End
from ._holder import HolderClock
from ._nodes import Nodes
from ._skew import Exchange, Skew

log = logging.getLogger("regent_client")

# The longest silence of a node that the cluster allows for when it accepts a ttl (C6).
SILENT_AT_MOST = 0.3
# The time between two comparisons of clocks (C9). The nodes compare theirs as often.
PROBE_INTERVAL = 1.0


class Stream:
    """A KeepAlive stream to one node. Its answers go to `inbox`, and `None` follows the last one."""

    def __init__(self, channel: Channel, inbox: "SimpleQueue[Answer | None]") -> None:
        # The number of the unanswered probe, and when it was sent.
        self.probe: tuple[int, _clock.Reading] | None = None
        self.is_open = True
        self._inbox = inbox
        self.call = Call(channel, "ElectionService/KeepAlive", self._deliver)

    def send(self, request: pb.KeepAliveRequest) -> None:
        self.call.send(request, is_last=False)

    def _deliver(self, item: bytes | Status) -> None:
        if isinstance(item, Status):
            log.debug("a stream of renewals has ended: %s", item.text)
            self.is_open = False
            self._inbox.put((self, None))
        else:
            self._inbox.put((self, pb.KeepAliveResponse.FromString(item)))


Answer = tuple[Stream, pb.KeepAliveResponse | None]


class Keeper:
    def __init__(self, nodes: Nodes, opened: pb.OpenSessionResponse, nonce: int) -> None:
        self.holder = HolderClock(opened, nonce)
        # Guards `holder`. Each reading for the holder is taken under this lock, which keeps them in order.
        self.changed = threading.Condition()
        self._nodes, self._current = nodes, nodes.current
        self._incarnation = opened.stamp.incarnation
        self._interval = opened.renew_interval_ms / 1000
        self._silent_after = min(SILENT_AT_MOST, opened.ttl_ms / 1000 / 8)
        self._streams: dict[int, Stream] = {}
        self._inbox: SimpleQueue[Answer | None] = SimpleQueue()
        self._skew, self._boot_id = Skew(), _clock.boot_id()
        self._named_grant = self._probe_count = 0
        # These instants of `time.monotonic` only plan work. No right rests on them.
        self._renew_at = self._probe_at = 0.0
        self._silent_at = math.inf
        threading.Thread(target=self._run, name="regent-keeper", daemon=True).start()

    def wake(self) -> None:
        self._inbox.put(None)

    def _run(self) -> None:
        try:
            answer = None
            while self._turn(answer):
                answer = None
                wake_at = min(self._renew_at, self._probe_at, self._silent_at)
                with suppress(Empty):
                    answer = self._inbox.get(timeout=max(wake_at - time.monotonic(), 0))
        finally:
            # The session stays open: closing it would let a successor act within this program's fence budget.
            with self.changed:
                self.holder.end(End.LAPSED)
                self.changed.notify_all()
            for stream in self._streams.values():
                stream.call.cancel()

    def _turn(self, answer: Answer | None) -> bool:
        """Takes an answer, and sends the messages that are due. Returns whether the session goes on."""
        with self.changed:
            if answer:
                self._hear(*answer)
                self.changed.notify_all()
            self.holder.see(_clock.now())
            if self.holder.ended:
                return False
            now = time.monotonic()
            if now >= self._silent_at:
                self._current = (self._current + 1) % len(self._nodes.channels)
                self._renew_at, self._silent_at = now, math.inf
            if now >= self._renew_at or self.holder.known_grant > self._named_grant:
                renewal = self.holder.renewal(_clock.now())
                self._stream(self._current).send(pb.KeepAliveRequest(renewals=[renewal]))
                self._named_grant, self._renew_at = renewal.known_grant, now + self._interval
                self._silent_at = min(self._silent_at, now + self._silent_after)
            if now >= self._probe_at:
                self._probe_at = now + PROBE_INTERVAL
                self._probe()
            return True

    def _stream(self, index: int) -> Stream:
        if index not in self._streams or not self._streams[index].is_open:
            self._streams[index] = Stream(self._nodes.channels[index], self._inbox)
        return self._streams[index]

    def _probe(self) -> None:
        if self._boot_id and _clock.boot_id() not in (self._boot_id, None):
            self.holder.end(End.CLOCK_CHANGED)
        self._probe_count += 1
        for stream in map(self._stream, range(len(self._nodes.channels))):
            stream.probe = (self._probe_count, _clock.now())
            stream.send(pb.KeepAliveRequest(probe=self._probe_count))

    def _hear(self, stream: Stream, response: pb.KeepAliveResponse | None) -> None:
        # Not at once, because all nodes may refuse without delay.
        soon = time.monotonic() + self._interval / 8
        if response is None:
            if stream is self._streams.get(self._current):
                self._silent_at = min(self._silent_at, soon)
            return
        if response.HasField("clock"):
            self._compare(stream, response.clock)
        for renewed in response.renewed:
            self.holder.answered(renewed, _clock.now())
            # Only a committed answer is a sign of life: a node that is cut off may answer RESEND for ever.
            if renewed.outcome in (pb.Renewed.EXTENDED, pb.Renewed.NUMBER_STALE):
                self._silent_at = math.inf
            else:
                self._renew_at = min(self._renew_at, soon)

    def _compare(self, stream: Stream, told: pb.NodeClock) -> None:
        if told.incarnation > self._incarnation:
            self.holder.end(End.RESTORED)
        if stream.probe and stream.probe[0] == told.probe:
            peer = _clock.Reading(told.boottime_us / 1e6, told.raw_us / 1e6)
            self._skew.exchanged(told.node, Exchange(stream.probe[1], _clock.now(), peer, told.nonce))
            stream.probe = None
            if self._skew.differs_from(told.voters):
                self.holder.end(End.CLOCK_DIFFERS)
