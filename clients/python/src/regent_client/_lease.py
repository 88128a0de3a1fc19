"""The right to act for an election."""

import math
import time
import weakref
from typing import Self

from . import _clock
from ._epoch import Epoch
from ._errors import End, LeaseOver
from ._session import Session

# A waiting thread reads the clocks at least this often, because timers stop during a suspend.
LOOK_AGAIN = 0.1


class Lease:
    """The result of `Client.campaign`. Send `epoch` to the resource with each act.

    The end of a `with` block resigns. A lease that is only garbage collected expires after its ttl.
    In a forked child the lease is never held, and resigning it does nothing.
    """

    def __init__(self, session: Session, election: str, epoch: Epoch) -> None:
        self.election, self.epoch = election, epoch
        self._session, self._keeper = session, session.keeper
        weakref.finalize(self, session.end, End.RESIGNED)

    def is_held(self) -> bool:
        """Whether this program may act now. It reads the clocks, and asks no node. Once false it stays false."""
        return self.held_for() > 0

    def held_for(self) -> float:
        """The seconds for which this program may act if no further renewal is acknowledged."""
        if self._session.is_inherited():
            return 0.0
        with self._keeper.changed:
            return self._keeper.holder.held_for(_clock.now())

    def wait_lost(self, timeout: float | None = None) -> End | None:
        """Waits until the lease is over, and returns the reason. `None`: it is still held after `timeout` seconds."""
        if self._session.is_inherited():
            return End.FORKED
        until = math.inf if timeout is None else time.monotonic() + timeout
        with self._keeper.changed:
            while (left := min(self.held_for(), until - time.monotonic())) > 0:
                self._keeper.changed.wait(min(left, LOOK_AGAIN))
            return self._keeper.holder.ended

    def proclaim(self, value: bytes) -> None:
        """Publishes `value` under this epoch. Raises `LeaseOver`, `Refused` or `Unavailable`."""
        if reason := self.wait_lost(0):
            raise LeaseOver(reason)
        self._session.proclaim(self.election, self.epoch, value)

    def resign(self) -> None:
        """Hands the election to the next candidate, so stop acting before. If no node answers, the lease expires."""
        self._session.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.resign()
