"""The channels to the nodes, and the one retry loop. A retry never does a write twice."""

import itertools
import random
import secrets
import ssl
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar

from _regent_proto import common_pb2 as common
from google.protobuf.message import Message
from google.rpc import status_pb2

from . import _clock, _fork
from ._channel import Channel, when_collected
from ._connection import Status
from ._errors import Refused, RegentError, Unavailable

A = TypeVar("A", bound=Message)

# The time of one attempt doubles with each that gets no answer. So a frozen node costs little, and a slow link works.
FIRST_ATTEMPT = 0.25
# The mean pause after a failed attempt.
PAUSE = 0.05
# A connection that breaks during a call can show as each of these.
TRANSIENT = {"UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED"}


def random_id() -> int:
    """A number that is never 0, and differs between programs that seed `random` alike."""
    return 1 + secrets.randbelow(2**64 - 1)


def details_of(status: Status) -> common.Refused:
    refused = common.Refused()
    for detail in status_pb2.Status.FromString(status.details).details:
        detail.Unpack(refused)
    return refused


def refusal_in(status: Status) -> Refused | None:
    """Returns the exception for a failed call, or `None` if another attempt may succeed."""
    refused = details_of(status)
    if status.code in TRANSIENT or refused.retry_after_ms:
        return None
    return Refused(status.text or status.code, status.code, refused.rule, refused.hint)


def close_all(channels: list[Channel]) -> None:
    for channel in channels:
        channel.close()


class Nodes:
    def __init__(self, endpoints: Sequence[str], tls: ssl.SSLContext, timeout: float) -> None:
        self.channels = [Channel(endpoint, tls) for endpoint in endpoints]
        # The index of the node that answered last.
        self.current = 0
        self.timeout = timeout
        self.is_closed = False
        self._process = _fork.process_identity()
        self._idle_lanes: list[common.RequestId] = []
        when_collected(self, close_all, self.channels)

    def is_inherited(self) -> bool:
        """Whether this process is a forked child of the one that created the client."""
        return self._process != _fork.process_identity()

    def check_process(self) -> None:
        if self.is_inherited():
            raise RegentError("this client was created before a fork; create a new Client in the child process")

    def check_usable(self) -> None:
        self.check_process()
        if self.is_closed:
            raise ValueError("the client is closed")

    @contextmanager
    def request_id(self) -> Iterator[common.RequestId]:
        """The id for all attempts of one write. A lane runs one write at a time."""
        try:
            lane = self._idle_lanes.pop()
        except IndexError:
            lane = common.RequestId(client=random_id())
        lane.serial += 1
        try:
            yield lane
        finally:
            self._idle_lanes.append(lane)

    def call(self, method: str, request: Message, answer: type[A]) -> A:
        return next(self.answers(method, request, answer))

    def answers(self, method: str, request: Message, answer: type[A]) -> Iterator[A]:
        """Asks one node after the other, and yields each answer. It ends only with `Refused` or `Unavailable`."""
        began, attempt = _clock.now(), FIRST_ATTEMPT
        failures: dict[str, str] = {}

        def left() -> float:
            return max(self.timeout - _clock.now().since(began), 0.0)

        for turn in itertools.count(self.current):
            if not left():
                break
            self.check_usable()
            index = turn % len(self.channels)
            channel, sent = self.channels[index], _clock.now()
            outcome = channel.call(method, request, min(attempt, left()))
            if isinstance(outcome, Status):
                if refusal := refusal_in(outcome):
                    raise refusal
                # The last attempt is often too short for an answer, and must not hide the cause of the earlier ones.
                if outcome.code != "DEADLINE_EXCEEDED" or channel.endpoint not in failures:
                    failures[channel.endpoint] = outcome.text
                # The coordinator gets the same deadline, and may be the first to notice that it has passed.
                if outcome.code in ("DEADLINE_EXCEEDED", "CANCELLED"):
                    attempt *= 2
                time.sleep(min(details_of(outcome).retry_after_ms / 1000 or random.uniform(0, 2 * PAUSE), left()))
                continue
            if _clock.now().since(sent) > attempt:
                # This process was frozen or suspended, and the answer may name a former holder.
                failures[channel.endpoint] = "the answer was read too late"
                attempt *= 2
                continue
            self.current = index
            yield answer.FromString(outcome)
        causes = "".join(f"\n  {endpoint}: {why}" for endpoint, why in failures.items())
        raise Unavailable(f"no node answered {method} within {self.timeout:g} s{causes}")

    def close(self) -> None:
        self.is_closed = True
        close_all(self.channels)
