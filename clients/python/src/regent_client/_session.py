"""A session with one place in one election.

Sessions are never shared. So a resignation that reaches no node needs no retry: the session expires.
"""

import time

from _regent_proto import common_pb2 as common
from _regent_proto import election_pb2 as pb

from ._epoch import Epoch
from ._errors import End, LeaseOver, NotWon, Refused, Unavailable
from ._keeper import Keeper, log
from ._nodes import Nodes, random_id

# A candidate asks for its place this often, because the cluster takes back a grant that is not confirmed (C8).
ASK_AGAIN = 5.0


class Session:
    def __init__(self, nodes: Nodes, terms: pb.OpenSessionRequest) -> None:
        self._nodes, self._nonce, self._is_closed = nodes, random_id(), False
        self.is_inherited = nodes.is_inherited
        with nodes.request_id() as request_id:
            request = pb.OpenSessionRequest(request=request_id, nonce=self._nonce)
            request.MergeFrom(terms)
            answers = nodes.answers("ElectionService/OpenSession", request, pb.OpenSessionResponse)
            # A node that is behind may know no incarnation yet.
            opened = next(answer for answer in answers if answer.stamp.incarnation)
        self._id, self._incarnation = opened.session, opened.stamp.incarnation
        self.keeper = Keeper(nodes, opened, self._nonce)

    def win(self, bid: pb.CampaignRequest, until: float) -> Epoch:
        """Waits for a confirmed grant. After `until`, on `time.monotonic`, only a grant in hand is waited for."""
        holder = self.keeper.holder
        while not holder.ended:
            confirmed = holder.confirmed
            epoch = self._campaign(bid)
            # The grant was confirmed before this call, and is still there. So the cluster has not taken it back (C8).
            if epoch and epoch.revision <= confirmed and not holder.ended:
                return epoch
            patience = ASK_AGAIN if epoch else min(ASK_AGAIN, until - time.monotonic())
            if not self._confirm(epoch, confirmed, patience) and time.monotonic() >= until:
                raise NotWon(f"the election {bid.election} was not won in time")
        raise LeaseOver(holder.ended)

    def _campaign(self, bid: pb.CampaignRequest) -> Epoch | None:
        try:
            with self._nodes.request_id() as request_id:
                request = pb.CampaignRequest(request=request_id, session=self._id, nonce=self._nonce)
                request.MergeFrom(bid)
                epoch = self._nodes.call("ElectionService/Campaign", request, pb.CampaignResponse).epoch
        except Unavailable as error:
            log.warning("cannot campaign for %s: %s", bid.election, error)
            return None
        except Refused as error:
            if error.rule not in ("session_gone", "nonce_stale"):
                raise
            self.end(End.SESSION_GONE)
            return None
        return Epoch(epoch.incarnation, epoch.revision) if epoch.incarnation == self._incarnation else None

    def _confirm(self, epoch: Epoch | None, confirmed: int, patience: float) -> bool:
        """Waits until a grant above `confirmed` is confirmed, or the session ends. Returns whether either happened."""
        holder, changed = self.keeper.holder, self.keeper.changed
        with changed:
            if epoch:
                holder.granted(epoch.revision)
                self.keeper.wake()
            return changed.wait_for(lambda: holder.ended is not None or holder.confirmed > confirmed, patience)

    def proclaim(self, election: str, epoch: Epoch, value: bytes) -> None:
        under = common.Epoch(incarnation=epoch.incarnation, revision=epoch.revision)
        with self._nodes.request_id() as request_id:
            request = pb.ProclaimRequest(
                request=request_id, election=election, session=self._id, epoch=under, value=value
            )
            self._nodes.call("ElectionService/Proclaim", request, pb.ProclaimResponse)

    def end(self, reason: End) -> None:
        """Ends the lease here and stops the renewals. It takes no lock, because the garbage collector may call it."""
        self.keeper.holder.end(reason)
        self.keeper.wake()

    def close(self) -> None:
        """Ends the lease here, and then tells the cluster. A forked child does neither."""
        if self.is_inherited():
            return
        with self.keeper.changed:
            self.end(End.RESIGNED)
            if self._is_closed:
                return
            self._is_closed = True
        try:
            with self._nodes.request_id() as request_id:
                request = pb.CloseSessionRequest(request=request_id, session=self._id, nonce=self._nonce)
                self._nodes.call("ElectionService/CloseSession", request, pb.CloseSessionResponse)
        except (Unavailable, Refused) as error:
            log.info("cannot close session %d; it expires by itself: %s", self._id, error)
