"""Leases against three real nodes."""

import json
import os
import signal
import socket
import ssl
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

from regent_client import Client, End, Epoch, LeaseOver, NotWon, Refused, Unavailable, _clock
from regent_client._channel import tls_context
from regent_client._connection import open_tls

from lab import PATIENCE, LabTest, frozen, run_example, until

TTL = 3
MAX_VALUE_BYTES = 16 * 1024


class Elections(LabTest):
    def queue(self, election):
        return json.loads(self.lab("exec", "--", "election", "show", election, "-o", "json"))["election"]["queue"]

    def test_the_example_of_the_page_leads_and_resigns(self):
        output = run_example("Lead an election", endpoints=self.endpoints, **self.files)
        self.assertEqual(output.count("under epoch"), 3)
        self.assertIsNone(self.client().leader("nightly"))

    def test_a_holder_proclaims_and_a_candidate_that_stops_waiting_leaves_the_queue(self):
        client = self.client(region="lab", zone="a")
        self.assertIsNone(client.leader("values"))
        with client.campaign("values", b"first", wait=0) as lease:
            lease.proclaim(b"second")
            leader = until(lambda: client.leader("values"))
            self.assertEqual((leader.epoch, leader.value), (lease.epoch, b"second"))
            self.assertRaises(NotWon, client.campaign, "values", wait=0.1)
        self.assertRaises(LeaseOver, lease.proclaim, b"third")
        with client.campaign("values", wait=0) as successor:
            self.assertGreater(successor.epoch, lease.epoch)

    def test_a_lease_outlives_a_killed_leader(self):
        self.addCleanup(self.lab, "heal")
        with self.client().campaign("killed", ttl=TTL) as lease:
            os.kill(self.pids[0], signal.SIGKILL)
            self.assertIsNone(lease.wait_lost(TTL))
            lease.proclaim(b"still here")

    def test_a_lease_outlives_a_frozen_node(self):
        with self.client().campaign("frozen", ttl=TTL) as lease, frozen(self.pids[0]):
            lease.proclaim(b"still here")
            self.assertIsNone(lease.wait_lost(TTL))

    def test_a_lease_lapses_without_a_majority(self):
        with self.client().campaign("alone", ttl=2) as lease, frozen(*self.pids[1:]):
            self.assertEqual(lease.wait_lost(2), End.LAPSED)

    def test_two_candidates_never_overlap_while_they_resign_and_freeze(self):
        journal = self.scratch / "acts"
        with journal.open("a") as file:
            program = Path(__file__).with_name("candidate.py")
            pids = {self.start(sys.executable, program, "pair", stdout=file).pid for _ in range(2)}

        def acts():
            rows = map(str.split, journal.read_text().split("\n")[:-1])
            return sorted((int(instant), Epoch.parse(epoch), int(pid)) for instant, epoch, pid in rows)

        def hand_over(holder, successor):
            until(lambda: self.queue("pair"))
            os.kill(holder, signal.SIGUSR1)
            until(lambda: acts()[-1][2] == successor)

        one = until(acts)[-1][2]
        (other,) = pids - {one}
        hand_over(one, other)
        with frozen(other):
            until(lambda: acts()[-1][2] == one)
        # A candidate that loses its session in the queue comes back by itself.
        until(lambda: self.queue("pair"))
        with frozen(other):
            until(lambda: not self.queue("pair"))
        hand_over(one, other)
        epochs = [epoch for _, epoch, _ in acts()]
        self.assertTrue(epochs == sorted(epochs), "a holder acted after its successor")
        self.assertEqual(len({act[1:] for act in acts()}), len(set(epochs)), "two holders had one epoch")

    def test_a_clock_that_runs_at_half_speed_ends_the_lease(self):
        now = _clock.now
        slow = mock.patch.object(_clock, "now", lambda: _clock.Reading(now().boottime / 2, now().raw / 2))
        with slow, self.client().campaign("slow") as lease:
            self.assertEqual(lease.wait_lost(PATIENCE), End.CLOCK_DIFFERS)

    def test_a_closed_client_ends_its_campaigns(self):
        client = self.client()
        with self.client().campaign("closed"), ThreadPoolExecutor() as pool:
            waiting = pool.submit(client.campaign, "closed", wait=PATIENCE)
            until(lambda: self.queue("closed"))
            client.close()
            self.assertRaises(LeaseOver, waiting.result)
            self.assertFalse(self.queue("closed"))
            self.assertRaises(ValueError, client.leader, "closed")

    def test_a_forgotten_lease_leaves_no_thread(self):
        Client(self.endpoints, **self.files).campaign("forgotten")
        until(lambda: threading.active_count() == 1)

    def test_the_largest_values_pass_in_both_directions_beyond_the_flow_control_window(self):
        client = self.client()
        with client.campaign("large") as lease:
            for fill in range(10):
                lease.proclaim(bytes([fill]) * MAX_VALUE_BYTES)
                self.assertEqual(until(lambda: client.leader("large")).value, bytes([fill]) * MAX_VALUE_BYTES)
            self.assertRaises(Refused, lease.proclaim, bytes(200_000))

    def test_a_coordinator_is_trusted_only_by_the_ca_and_under_its_own_name(self):
        host, _, port = self.endpoints[0].rpartition(":")
        connect = socket.create_connection
        self.enterContext(mock.patch("socket.create_connection", lambda _, timeout: connect((host, port), timeout)))
        for name, ca, why in [
            (host, self.files["cert"], "unable to get local issuer"),
            ("other.invalid", self.files["ca"], "Hostname mismatch"),
        ]:
            with Client([f"{name}:{port}"], **self.files | {"ca": ca}, timeout=2) as client:
                self.assertRaisesRegex(Unavailable, why, client.leader, "trusted")

    def test_a_server_with_a_client_s_certificate_is_not_a_coordinator(self) -> None:
        # The lab's client certificates are valid for 127.0.0.1, as an agent's can be for a coordinator's host.
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.files["cert"], self.files["key"])
        with ThreadPoolExecutor() as pool, socket.create_server(("127.0.0.1", 0)) as listener:
            listener.settimeout(PATIENCE)
            pool.submit(lambda: tls.wrap_socket(listener.accept()[0], server_side=True).close())
            endpoint = f"127.0.0.1:{listener.getsockname()[1]}"
            with self.assertRaisesRegex(ssl.SSLError, "not a coordinator's"):
                open_tls(endpoint, tls_context(**self.files)).close()

    def test_bad_input_is_refused_with_its_rule(self):
        client = self.client()
        for rule, call in {
            "c6_ttl_too_short": lambda: client.campaign("short", ttl=0.5),
            "invalid": lambda: client.campaign("no name"),
            "not_allowed": lambda: client.routes("orders"),
        }.items():
            with self.assertRaises(Refused) as raised:
                call()
            self.assertEqual(raised.exception.rule, rule)
        for endpoints in [[], self.endpoints[0], [",".join(self.endpoints)]]:
            self.assertRaises(ValueError, Client, endpoints, **self.files)
