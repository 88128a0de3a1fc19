"""Elections, the epoch guard and routes of Regent. The manual is docs/python.md in Regent's repository."""

from ._client import Client
from ._epoch import Epoch, EpochGuard, EpochOver
from ._errors import End, LeaseOver, NotWon, Refused, RegentError, Unavailable
from ._leader import Leader
from ._lease import Lease
from ._routes import Endpoint, Routes
from ._watch import Watch

__all__ = [
    "Client",
    "End",
    "Endpoint",
    "Epoch",
    "EpochGuard",
    "EpochOver",
    "Leader",
    "Lease",
    "LeaseOver",
    "NotWon",
    "Refused",
    "RegentError",
    "Routes",
    "Unavailable",
    "Watch",
]
