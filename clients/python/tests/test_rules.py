"""The rules on false clocks and scripted answers, for the orders of events that a lab cannot arrange."""

import math
import time
import unittest
from unittest import mock

from _regent_proto import election_pb2 as pb
from _regent_proto.routing_pb2 import ResolveResponse, WatchRoutesResponse
from regent_client import End, Epoch, EpochGuard, EpochOver, Unavailable, _clock
from regent_client._clock import Reading
from regent_client._holder import HolderClock
from regent_client._routes import Resolver, RoutesTopic
from regent_client._session import Session
from regent_client._skew import Exchange, Skew

from lab import run_example

OPENED = pb.OpenSessionResponse(session=1, ttl_ms=10_000, fence_budget_ms=250, stamp={"incarnation": 1})
LENGTH = 10 * 0.99 - 0.25
GRANT = 7


def at(seconds):
    return Reading(seconds, seconds)


def extended(renewal, grant=GRANT):
    return pb.Renewed(number=renewal.number, outcome=pb.Renewed.EXTENDED, grant=grant)


def held():
    """A lease by a renewal that was sent at 0, and answered at 2."""
    holder = HolderClock(OPENED, nonce=1)
    holder.granted(GRANT)
    holder.answered(extended(holder.renewal(at(0))), at(2))
    return holder


class Holder(unittest.TestCase):
    def test_a_lease_counts_from_the_transmission_of_the_renewal_that_the_log_applied(self):
        holder = held()
        self.assertAlmostEqual(holder.held_for(at(2)), LENGTH - 2)
        first, second, third = (holder.renewal(at(seconds)) for seconds in (3, 4, 5))
        holder.answered(pb.Renewed(number=first.number, outcome=pb.Renewed.NUMBER_STALE, have=second.number), at(6))
        holder.answered(pb.Renewed(number=third.number, outcome=pb.Renewed.RESEND), at(6))
        holder.answered(extended(first), at(6))
        self.assertAlmostEqual(holder.held_for(at(6)), LENGTH - 2)

    def test_a_suspend_or_a_slowed_clock_does_not_lengthen_a_lease(self):
        for fast in (time.CLOCK_BOOTTIME, time.CLOCK_MONOTONIC_RAW):
            with mock.patch("time.clock_gettime", lambda clock, fast=fast: 10 if clock == fast else 3):
                self.assertEqual(held().held_for(_clock.now()), 0)

    def test_a_late_answer_does_not_revive_a_lease(self):
        holder = held()
        holder.answered(extended(holder.renewal(at(9))), at(10))
        self.assertEqual((holder.held_for(at(10)), holder.ended), (0, End.LAPSED))

    def test_a_clock_that_goes_back_ends_the_lease(self):
        holder = held()
        self.assertEqual((holder.held_for(at(1)), holder.ended), (0, End.CLOCK_CHANGED))

    def test_only_a_renewal_that_names_the_grant_confirms_it(self):
        holder = HolderClock(OPENED, nonce=1)
        holder.answered(extended(holder.renewal(at(0))), at(0))
        self.assertEqual(holder.held_for(at(0)), 0)
        holder.answered(extended(holder.renewal(at(1))), at(1))
        self.assertGreater(holder.held_for(at(1)), 0)

    def test_a_grant_that_was_taken_back_before_its_confirmation_is_not_won(self):
        nodes, holder = mock.MagicMock(), HolderClock(OPENED, nonce=1)
        nodes.request_id().__enter__.return_value = None
        nodes.answers.return_value = [OPENED]
        nodes.call.side_effect = [pb.CampaignResponse(epoch={"incarnation": 1, "revision": it}) for it in (7, 9, 9)]
        keeper = mock.MagicMock(holder=holder)
        keeper.wake = lambda: holder.answered(extended(holder.renewal(at(0)), holder.known_grant), at(0))
        with mock.patch("regent_client._session.Keeper", return_value=keeper):
            won = Session(nodes, pb.OpenSessionRequest()).win(pb.CampaignRequest(), math.inf)
        self.assertEqual((won, holder.confirmed), (Epoch(1, 9), 9))


class Clocks(unittest.TestCase):
    def differs(self, peer, nodes=(1, 2), round_trip=0.001):
        """Whether this clock is ever found wrong, if `nodes` of three read `peer(t)` at its time t."""
        skew, verdicts = Skew(), []
        for t in range(100):
            for node in nodes:
                skew.exchanged(node, Exchange(at(t), at(t + round_trip), at(peer(t)), nonce=1))
                verdicts.append(skew.differs_from([1, 2, 3]))
        return any(verdicts)

    def test_a_pause_or_a_rate_counts_only_beyond_its_margin(self):
        self.assertTrue(self.differs(lambda t: t + 0.3 * (t > 5)))
        self.assertFalse(self.differs(lambda t: t + 0.2 * (t > 5)))
        self.assertTrue(self.differs(lambda t: t * 1.02))
        self.assertFalse(self.differs(lambda t: t * 1.009))

    def test_a_minority_or_a_slow_network_proves_nothing(self):
        self.assertFalse(self.differs(lambda t: t * 2, nodes=[1]))
        self.assertFalse(self.differs(lambda t: t + 0.8 * (t % 2), round_trip=0.9))


class Guard(unittest.TestCase):
    def test_the_example_of_the_page_refuses_the_older_epoch(self):
        self.assertEqual(run_example("Guard a resource"), "written\nepoch 1.9 is over: 1.10 has acted here\n")

    def test_a_stored_epoch_acts_again_and_an_earlier_incarnation_does_not(self):
        guard = EpochGuard(since=Epoch(2, 1))
        self.assertRaises(EpochOver, guard.admit, Epoch(1, 99), self.fail)
        self.assertEqual(guard.admit(Epoch(2, 1), lambda: "done"), "done")

    def test_a_malformed_epoch_is_refused(self):
        for text in ["", "1", "1.2.3", "-1.2", "1.2\n"]:
            self.assertRaises(ValueError, Epoch.parse, text)


def told(node, revision, address=None):
    write = {"address": address} if address else None
    return ResolveResponse(stamp={"node": node}, routes={"revision": revision, "write": write})


class Answers(unittest.TestCase):
    def test_a_node_without_a_primary_is_passed_over(self):
        write = Resolver().choose(iter([told(1, 5), told(2, 5, "[::1]:5432")])).write
        self.assertEqual((write.host, write.port), ("::1", 5432))

    def test_a_node_that_is_behind_brings_no_old_primary_back(self):
        resolver, old = Resolver(), told(2, 5, "old:5432")
        self.assertIsNone(resolver.choose(iter([told(1, 6), old, old])).write)
        self.assertRaises(Unavailable, resolver.choose, iter([old, old]))

    def test_a_newer_revision_outdates_a_watch_only_if_the_routes_have_changed(self) -> None:
        resolver = Resolver()
        topic = RoutesTopic("", None, resolver)
        view = topic.decoder()(WatchRoutesResponse(routes=told(1, 5, "db1:5432").routes).SerializeToString())
        resolver.choose(iter([told(1, 6, "db1:5432")]))
        self.assertTrue(topic.advance(view))
        resolver.choose(iter([told(1, 7, "db2:5432")]))
        self.assertFalse(topic.advance(view))
