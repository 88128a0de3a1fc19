"""A leader that forks keeps its lease, and its children neither lead nor disturb it."""

import multiprocessing
import os
import signal
import sys
import time
import traceback
import warnings
from collections.abc import Callable

from regent_client import End, LeaseOver, RegentError

from lab import PATIENCE, LabTest, example, until


class Fork(LabTest):
    def setUp(self) -> None:
        super().setUp()
        # Python 3.12 and later warn of every fork in a process that has threads.
        self.enterContext(warnings.catch_warnings(action="ignore", category=DeprecationWarning))

    def in_child(self, work: Callable[[], object]) -> int:
        """Runs `work` in a forked child, and returns the child's exit code. A child that hangs is killed."""
        if pid := os.fork():
            return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        try:
            signal.alarm(PATIENCE)
            work()
            os._exit(0)
        except BaseException:
            traceback.print_exc(file=sys.__stderr__)
            os._exit(1)

    def test_a_child_does_not_lead_and_cannot_resign(self) -> None:
        client = self.client()
        with client.campaign("inherited") as lease, client.observe("inherited") as watch:

            def child() -> None:
                self.assertEqual((lease.is_held(), lease.held_for(), lease.wait_lost()), (False, 0, End.FORKED))
                self.assertRaises(LeaseOver, lease.proclaim, b"child")
                for call in (client.campaign, client.leader, client.observe):
                    self.assertRaisesRegex(RegentError, "fork", call, "inherited")
                self.assertRaisesRegex(RegentError, "fork", watch.wait)
                for inherited in (watch, lease, client):
                    inherited.__exit__()

            # The child inherits these locks in their held state, as it does when another thread has them.
            with lease._keeper.changed, watch._changed:
                self.assertEqual(self.in_child(child), 0)
            lease.proclaim(b"parent")
            until(lambda: (leader := watch.wait(1)) and leader.value == b"parent")

    def test_a_child_can_use_a_client_of_its_own(self) -> None:
        with self.client().campaign("parent") as lease:

            def child() -> None:
                client = self.client()
                self.assertEqual(until(lambda: client.leader("parent")).epoch, lease.epoch)
                client.campaign("child", wait=0).resign()

            self.assertEqual(self.in_child(child), 0)

    def test_the_lease_expires_with_its_holder_although_a_child_lives_on(self) -> None:
        reader, writer = os.pipe()
        self.addCleanup(os.close, reader)
        self.addCleanup(os.close, writer)

        def holder() -> None:
            lease = self.client().campaign("orphan", ttl=3)
            if os.fork() == 0:
                os.close(writer)
                os.read(reader, 1)
            # Leave without any cleanup, as a killed process does.
            os._exit(0 if lease else 1)

        self.assertEqual(self.in_child(holder), 0)
        self.client().campaign("orphan", wait=PATIENCE).resign()

    def test_no_child_crashes_while_its_parent_renews(self) -> None:
        # With grpcio, about one child in 25 aborted within this time.
        with self.client().campaign("forks") as lease:
            codes = {self.in_child(lambda: time.sleep(0.02)) for _ in range(150)}
            self.assertEqual((codes, lease.is_held()), ({0}, True))

    def test_the_example_of_the_page_works_with_each_start_method(self) -> None:
        for method in multiprocessing.get_all_start_methods():
            program = self.scratch / "pool.py"
            program.write_text(f"""import multiprocessing, sys
method, ca, cert, key, *endpoints = sys.argv[1:]
multiprocessing.set_start_method(method, force=True)
{example("Use worker processes")}""")
            output, _ = self.start(sys.executable, program, method).communicate(timeout=PATIENCE)
            self.assertRegex(output, r"^storing \[1, 2, 6\] under epoch", method)
