"""Watches the leader of an election, or the routes of a service.

A watch has a stream to every coordinator, and reports the newest state that any of them can vouch for. A coordinator
that is dead, suspended, lagging or cut off therefore neither delays a change nor hides a leader.

Two rules keep a stale state from being reported. A state that is older than one seen before is never chosen. And a
stream counts only while its coordinator answers pings, so silence is not mistaken for the absence of changes.
"""

import math
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, Self, TypeVar

from google.protobuf.message import Message

from . import _clock
from ._channel import Call, Channel, when_collected
from ._connection import Status
from ._errors import Unavailable
from ._nodes import Nodes, refusal_in

T = TypeVar("T")
# The cluster's incarnation and a revision, which together order the states of one election or service.
Position = tuple[int, int]

# A stream counts for this long after its coordinator was last known to be responsive.
MAX_AGE = 3.0
# How long to wait for the coordinators before a state is reported as unknown, so that a reconnection goes unnoticed.
GRACE = 1.0
REOPEN_DELAY = 0.25
# A working stream sends a bookmark at least every 10 s. The Rust client has the same limit.
SILENCE_TIMEOUT = 25.0
# A waiting thread reads the clocks at least this often, because timers stop during a suspend.
POLL_INTERVAL = 0.1


@dataclass(frozen=True)
class View(Generic[T]):
    """One coordinator's state of the watched object."""

    position: Position
    # Among views of one position, the highest rank wins. They differ only in what their coordinators can prove.
    rank: int
    value: T


class Topic(ABC, Generic[T]):
    """Defines one kind of watch."""

    method: str
    request: Message

    @abstractmethod
    def decoder(self) -> Callable[[bytes], View[T] | None]:
        """Returns a function that reads the messages of one stream. It returns `None` if the view is unchanged."""

    @abstractmethod
    def advance(self, view: View[T]) -> bool:
        """Records `view`, and returns whether it shows the newest state that has been seen."""

    @abstractmethod
    def unknown(self) -> T:
        """Returns the value to report while no coordinator has a current view."""

    @abstractmethod
    def acknowledge(self, channel: Channel, view: View[T]) -> None:
        """Tells a coordinator that the program has acted on its view."""


class Feed(Generic[T]):
    """One stream from one coordinator. `changed` guards its fields."""

    def __init__(self, channel: Channel, topic: Topic[T], changed: threading.Condition) -> None:
        self.channel, self._topic, self._changed, self._decode = channel, topic, changed, topic.decoder()
        self.view: View[T] | None = None
        self.acknowledged: Position | None = None
        self.status: Status | None = None
        self.opened_at = self.heard_at = _clock.now()
        self.call = Call(channel, topic.method, self._deliver)

    def _deliver(self, item: bytes | Status) -> None:
        with self._changed:
            self.heard_at = _clock.now()
            if isinstance(item, Status):
                self.view, self.status = None, item
            elif view := self._decode(item):
                self.view = view
                self._topic.advance(view)
            self._changed.notify_all()

    def current_view(self, now: _clock.Reading) -> View[T] | None:
        # The arrival of a message proves nothing: it may have waited in a buffer while this process was suspended.
        age = min(now.since(self.opened_at), now.since(self.channel.current_at() or self.opened_at))
        return self.view if self.view and age < MAX_AGE and self._topic.advance(self.view) else None


def cancel_all(feeds: list[Feed[T]]) -> None:
    for feed in feeds:
        feed.call.cancel()


class Watch(Generic[T]):
    """The result of `Client.observe` and `Client.watch_routes`.

    Iterating over it yields the current value, and then the value after each change. A program that is slower than the
    changes skips to the newest value. One thread may read a watch, and any thread may close it.
    """

    def __init__(self, nodes: Nodes, topic: Topic[T]) -> None:
        nodes.check_usable()
        self._nodes, self._topic = nodes, topic
        self._changed = threading.Condition()
        self._feeds = [self._open(channel) for channel in nodes.channels]
        # The status with which each coordinator has ended its previous stream, unless it has answered since.
        self._failures: dict[str, Status] = {}
        # The value that was returned last, or nothing before the first.
        self._returned: tuple[T] | None = None
        self._is_closed = False
        when_collected(self, cancel_all, self._feeds)
        try:
            self._await_first_view()
        except BaseException:
            self.close()
            raise

    def _open(self, channel: Channel) -> Feed[T]:
        feed = Feed(channel, self._topic, self._changed)
        feed.call.send(self._topic.request, is_last=True)
        return feed

    def _await_first_view(self) -> None:
        began = _clock.now()
        with self._changed:
            while True:
                view, waited = self._best_view(), _clock.now().since(began)
                is_late = waited >= self._nodes.timeout
                # The first coordinator to answer may be the one that lags, so the others get a moment too.
                have_answered = all(feed.view or feed.channel.endpoint in self._failures for feed in self._feeds)
                if have_answered or waited >= GRACE or is_late:
                    if view:
                        return
                    self._raise_refusal()
                if is_late:
                    causes = "".join(f"\n  {endpoint}: {status.text}" for endpoint, status in self._failures.items())
                    raise Unavailable(f"no coordinator answered {self._topic.method} within {waited:.2g} s{causes}")
                self._changed.wait(POLL_INTERVAL)

    def _best_view(self) -> View[T] | None:
        """Opens the streams again that have ended, and returns the newest view that is current."""
        now = _clock.now()
        for index, feed in enumerate(self._feeds):
            if feed.status:
                self._failures[feed.channel.endpoint] = feed.status
            elif feed.view:
                self._failures.pop(feed.channel.endpoint, None)
            if now.since(feed.heard_at) >= (REOPEN_DELAY if feed.status else SILENCE_TIMEOUT):
                feed.call.cancel()
                self._feeds[index] = self._open(feed.channel)
        views = [view for feed in self._feeds if (view := feed.current_view(now))]
        return max(views, key=lambda view: view.rank, default=None)

    def _raise_refusal(self) -> None:
        for status in self._failures.values():
            # A stream ends with these codes if it fell behind, or if the cluster was restored. A new one then works.
            is_resumable = status.code in ("OK", "OUT_OF_RANGE", "RESOURCE_EXHAUSTED", "INTERNAL", "UNKNOWN")
            if not is_resumable and (refusal := refusal_in(status)):
                raise refusal

    def _acknowledge(self) -> None:
        for feed in self._feeds:
            if feed.view and (feed.view.value,) == self._returned and feed.acknowledged != feed.view.position:
                feed.acknowledged = feed.view.position
                self._topic.acknowledge(feed.channel, feed.view)

    def _next(self, timeout: float) -> tuple[T] | None:
        """Implements `wait`. Returns `None` if the watch or its client is closed."""
        self._nodes.check_process()
        began = known_at = time.monotonic()
        with self._changed:
            while not self._is_closed and not self._nodes.is_closed:
                self._acknowledge()
                view, now = self._best_view(), time.monotonic()
                left = began + timeout - now
                if view:
                    known_at = now
                if view or now - known_at >= GRACE or left <= 0:
                    if not view:
                        self._raise_refusal()
                    value = (view.value if view else self._topic.unknown(),)
                    if value != self._returned or left <= 0:
                        self._returned = value
                        return value
                self._changed.wait(min(left, POLL_INTERVAL))
        return None

    def wait(self, timeout: float | None = None) -> T:
        """Waits until the value differs from the one returned last, or for `timeout` seconds. Returns the value then.

        Raises `Refused` if the coordinators no longer allow the watch, and `ValueError` if it is closed.
        """
        value = self._next(math.inf if timeout is None else timeout)
        if value is None:
            raise ValueError("the watch is closed")
        return value[0]

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        value = self._next(math.inf)
        if value is None:
            raise StopIteration
        return value[0]

    def close(self) -> None:
        """Ends the watch, and any iteration over it. It does nothing in a forked child."""
        if not self._nodes.is_inherited():
            with self._changed:
                self._is_closed = True
                cancel_all(self._feeds)
                self._changed.notify_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
