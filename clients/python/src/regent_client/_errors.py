"""The errors of calls and leases."""

from enum import Enum


class End(Enum):
    """The reason why a lease is over."""

    RESIGNED = "this program resigned"
    LAPSED = "no renewal was acknowledged in time"
    SESSION_GONE = "the cluster has ended the session"
    RESTORED = "the cluster was restored"
    CLOCK_CHANGED = "this machine's clock went back, or belongs to another boot"
    CLOCK_DIFFERS = "this machine's clock differs from the cluster's"
    FORKED = "this process is a forked child of the lease's holder"


class RegentError(Exception):
    """The base of this package's errors."""


class Unavailable(RegentError):
    """No node answered in time. A write may have been done."""


class Refused(RegentError):
    """A node refused the call. Match on `code` (gRPC's) and `rule`: a release may reword the text."""

    def __init__(self, text: str, code: str, rule: str, hint: str) -> None:
        super().__init__(text, code, rule, hint)
        self.text, self.code, self.rule, self.hint = text, code, rule, hint

    def __str__(self) -> str:
        return f"{self.text}; {self.hint}" if self.hint else self.text


class NotWon(RegentError):
    """The campaign did not win within its `wait`."""


class LeaseOver(RegentError):
    """The lease is over, and never comes back."""

    def __init__(self, reason: End) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f"the lease is over: {self.reason.value}"
