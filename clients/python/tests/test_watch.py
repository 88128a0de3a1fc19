"""Watches on an election, against three real coordinators and against scripted streams."""

import os
import signal
import unittest
from unittest import mock

from _regent_proto import election_pb2 as pb
from regent_client import Refused, Unavailable, Watch, _clock, _watch
from regent_client._connection import Status
from regent_client._leader import LeaderTopic

from lab import LabTest, example_lines, frozen, until


def value_of(watch: Watch) -> bytes | None:
    leader = watch.wait(0)
    return leader and leader.value


class Observe(LabTest):
    def test_the_example_of_the_page_prints_each_leader(self) -> None:
        with example_lines("Observe an election", endpoints=self.endpoints, **self.files) as lines:
            until(lambda: lines == ["no leader is known"])
            with self.client().campaign("nightly", b"worker-1") as lease:
                until(lambda: lines[-1] == f"worker-1 leads under epoch {lease.epoch}")
            until(lambda: lines[-1] == "no leader is known")

    def test_a_watch_outlives_the_loss_and_return_of_each_coordinator(self) -> None:
        self.addCleanup(self.lab, "heal")
        client = self.client(timeout=15)
        with client.campaign("killed") as lease, client.observe("killed") as watch:
            for pid in self.pids:
                os.kill(pid, signal.SIGKILL)
                lease.proclaim(value := str(pid).encode())
                until(lambda value=value: value_of(watch) == value)
                self.lab("heal")

    def test_a_watch_names_no_leader_while_all_coordinators_are_suspended(self) -> None:
        client = self.client(timeout=2)
        with self.client().campaign("frozen", b"me", ttl=60), client.observe("frozen") as watch:
            until(lambda: value_of(watch))
            with frozen(*self.pids):
                until(lambda: not watch.wait(1))
                self.assertRaises(Unavailable, client.observe, "frozen")
            until(lambda: value_of(watch))

    def test_a_bad_name_is_refused_and_a_closed_watch_ends(self) -> None:
        client = self.client()
        for name in ("no name", ""):
            self.assertRaises(Refused, client.observe, name)
        with client.observe("closed") as watch:
            self.assertIsNone(next(watch))
        self.assertEqual(list(watch), [])
        self.assertRaises(ValueError, watch.wait)


def change(revision: int, value: bytes | None) -> bytes:
    holder = value and {"value": value, "epoch": {"incarnation": 1, "revision": revision}}
    return pb.ObserveResponse(change={"election": {"changed": revision, "holder": holder}}).SerializeToString()


def snapshot_end(incarnation: int = 1) -> bytes:
    return pb.ObserveResponse(snapshot_end={"incarnation": incarnation, "revision": 100}).SerializeToString()


class Streams(unittest.TestCase):
    """Two coordinators whose messages and clock the test controls. Both start with the leader `old`."""

    def setUp(self) -> None:
        self.now, self.deliver = 0.0, {}
        self.enterContext(mock.patch.object(_clock, "now", lambda: _clock.Reading(self.now, self.now)))
        self.enterContext(mock.patch.object(_watch, "Call", self.call))
        self.channels = [mock.Mock(endpoint=name, current_at=lambda: None) for name in "ab"]
        nodes = mock.Mock(channels=self.channels, timeout=5, is_closed=False)
        self.watch = Watch(nodes, LeaderTopic("e"))
        self.assertEqual(value_of(self.watch), b"old")

    def call(self, channel: mock.Mock, method: str, deliver: object) -> mock.Mock:
        is_first = channel.endpoint not in self.deliver
        self.deliver[channel.endpoint] = deliver
        snapshot = [change(5, b"old"), snapshot_end()] if is_first else []
        return mock.Mock(send=lambda *_, **__: self.send(channel.endpoint, *snapshot))

    def send(self, name: str, *items: bytes | Status) -> None:
        for item in items:
            self.deliver[name](item)

    def test_a_lagging_coordinator_brings_no_former_leader_back(self) -> None:
        # The program has not even read the newer leader when its coordinator fails.
        self.send("a", change(6, b"new"), Status("UNAVAILABLE", ""))
        self.assertIsNone(value_of(self.watch))
        self.send("b", change(6, b"new"))
        self.assertEqual(value_of(self.watch), b"new")

    def test_a_coordinator_that_cannot_prove_the_lease_does_not_hide_the_leader(self) -> None:
        self.send("a", change(5, None))
        self.assertEqual(value_of(self.watch), b"old")
        self.send("b", change(5, None))
        self.assertIsNone(value_of(self.watch))

    def test_a_message_that_waited_during_a_suspend_counts_only_after_a_ping(self) -> None:
        self.now += 10
        self.send("a", change(6, b"new"))
        self.assertIsNone(value_of(self.watch))
        self.channels[0].current_at = _clock.now
        self.assertEqual(value_of(self.watch), b"new")

    def test_a_restored_cluster_is_followed_although_its_revisions_are_lower(self) -> None:
        self.send("a", Status("OUT_OF_RANGE", ""))
        self.now += 1
        self.assertEqual(value_of(self.watch), b"old")
        self.send("a", change(2, b"restored"), snapshot_end(incarnation=2))
        self.assertEqual(value_of(self.watch), b"restored")

    def test_a_refusal_is_raised_once_no_coordinator_serves_the_watch(self) -> None:
        self.send("a", Status("PERMISSION_DENIED", ""))
        self.assertEqual(value_of(self.watch), b"old")
        self.send("b", Status("UNAVAILABLE", ""))
        self.assertRaises(Refused, self.watch.wait, 0)
