"""The leader of an election, as a read or a watch reports it."""

from collections.abc import Callable
from dataclasses import dataclass

from _regent_proto import election_pb2 as pb

from ._channel import Channel
from ._epoch import Epoch
from ._watch import Position, Topic, View


@dataclass(frozen=True)
class Leader:
    """The holder of an election. `owner` names its certificate."""

    epoch: Epoch
    value: bytes
    owner: str
    label: str


def leader_in(election: pb.Election) -> Leader | None:
    if not election.HasField("holder"):
        return None
    holder = election.holder
    return Leader(Epoch(holder.epoch.incarnation, holder.epoch.revision), holder.value, holder.owner, holder.label)


class ElectionDecoder:
    """Reads one stream of `Observe`, which starts with a snapshot. The snapshot is empty if the election is unused."""

    def __init__(self) -> None:
        self._change = pb.ElectionChange()
        # Unknown until the end of the snapshot.
        self._incarnation: int | None = None

    def __call__(self, encoded: bytes) -> View[Leader | None] | None:
        message = pb.ObserveResponse.FromString(encoded)
        if message.HasField("change"):
            self._change, revision = message.change, message.change.revision
        elif message.HasField("snapshot_end"):
            self._incarnation, revision = message.snapshot_end.incarnation, message.snapshot_end.revision
        else:
            return None
        if self._incarnation is None:
            return None
        # Unlike the revision of a snapshot, the revision of the last change is the same on all coordinators.
        position = (self._incarnation, self._change.election.changed or revision)
        leader = leader_in(self._change.election)
        return View(position, int(leader is not None), leader)


class LeaderTopic(Topic[Leader | None]):
    method = "ElectionService/Observe"

    def __init__(self, election: str) -> None:
        self.request = pb.ObserveRequest(election=election)
        self._newest: Position = (0, 0)

    def decoder(self) -> Callable[[bytes], View[Leader | None] | None]:
        return ElectionDecoder()

    def advance(self, view: View[Leader | None]) -> bool:
        self._newest = max(self._newest, view.position)
        return self._newest == view.position

    def unknown(self) -> None:
        return None

    def acknowledge(self, channel: Channel, view: View[Leader | None]) -> None:
        """Nothing waits for the observers of an election."""
