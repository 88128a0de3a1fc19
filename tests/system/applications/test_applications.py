"""Runs the examples of docs/applications.md through failovers, and compares their confirmations with the rows."""

import contextlib
import math
import os
import signal
import statistics
import subprocess
import tempfile
import time
import unittest
from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path

import psycopg
from stage import COMMANDS, EXAMPLES, SERVICE, WRITER_COUNT, Application, Lab, build_careless_example, until

GOAL_S = 3
# When the old primary closes its connections, all eight clients log in again at once. On a small machine those logins
# delay the promotion itself, so the outage mostly measures the CPU. This limit only detects a client that hangs.
LOGIN_FLOOD_LIMIT_S = 10
ROUNDS = int(os.environ.get("REGENT_ROUNDS", "1"))
HANG_S = float(os.environ.get("REGENT_HANG_S", "4"))
# A writer has recovered after this many confirmations, so that a second stall on another pooled connection counts too.
RECOVERED_COUNT = 10
WAITING_FOR_TABLE = "SELECT pid FROM pg_locks WHERE relation = 'payments'::regclass AND NOT granted"
CANCEL_COMMITS = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND usename = user"


class Applications(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        directory = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        directory.chmod(0o755)
        cls.lab = Lab(directory)
        cls.addClassCleanup(cls.lab.lab, "down")
        with cls.lab.connect() as connection:
            connection.execute((EXAMPLES / "schema.sql").read_text())
        cls.outages = defaultdict(lambda: defaultdict(list))
        cls.confirmed_count = 0

    @classmethod
    def tearDownClass(cls) -> None:
        print(f"\n\nOutage in seconds, median / maximum of {ROUNDS}; {cls.confirmed_count} confirmed rows were checked")
        for fault, by_name in cls.outages.items():
            for name, gaps in by_name.items():
                figures = f"{statistics.median(gaps):.1f} / {max(gaps):.1f}".replace("inf", f"over {HANG_S:g}")
                print(f"{fault:32}{name:24}{figures}")

    def start(self, *, has_defaults: bool = False) -> list[Application]:
        applications = []
        for driver in COMMANDS:
            applications.append(Application(self.lab, driver, has_defaults=has_defaults))
            self.addCleanup(applications[-1].stop)
        for application in applications:
            application.wait_for(application.send())
        return applications

    def assert_each_payment_exists_once(self, applications: list[Application]) -> None:
        with self.lab.connect() as connection:
            rows = Counter(request_id for (request_id,) in connection.execute("SELECT request_id FROM payments"))
        self.assertEqual([request_id for request_id, count in rows.items() if count > 1], [], "duplicated rows")
        for application in applications:
            confirmed = {request_id for request_id, event in application.requests.items() if event.is_set()}
            self.assertEqual(confirmed - rows.keys(), set(), "lost rows")
            type(self).confirmed_count += len(confirmed)

    def add_trigger(self, definition: str, statement: str) -> None:
        """Runs a PL/pgSQL statement for each row, until the end of the test."""
        connection = self.enterContext(self.lab.connect())
        name = f"fault_{time.monotonic_ns()}"
        body = f"BEGIN {statement}; RETURN NULL; END"
        connection.execute(f"CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS $${body}$$")
        self.addCleanup(connection.execute, f"DROP FUNCTION {name} CASCADE")
        action = f"FOR EACH ROW EXECUTE FUNCTION {name}()"
        connection.execute(f"CREATE CONSTRAINT TRIGGER {name} AFTER {definition} {action}")

    def measure(self, name: str, fault: Callable[[], object], limit_s: float = GOAL_S) -> None:
        for _ in range(ROUNDS):
            self.lab.restore()
            self.measure_once(name, fault)
            print("\n", name, {key: round(gaps[-1], 2) for key, gaps in self.outages[name].items()}, flush=True)
        for driver in COMMANDS:
            self.assertLess(max(self.outages[name][f"{driver}-exported"]), limit_s, driver)

    def measure_once(self, name: str, fault: Callable[[], object]) -> None:
        exported, defaults = self.start(), self.start(has_defaults=True)
        applications = exported + defaults
        for application in applications:
            application.start_writers()
        until("steady writes", lambda: all(it.has_written(RECOVERED_COUNT, since=0) for it in applications))

        began_at = time.monotonic()
        fault()
        failed_at = time.monotonic()
        try:
            until("writes to resume", lambda: all(it.has_written(RECOVERED_COUNT, failed_at) for it in exported), 20)
        except TimeoutError as error:
            for application in exported:
                if not application.has_written(RECOVERED_COUNT, failed_at):
                    error.add_note(f"{application.name} did not resume:\n{application.log.read_text()[-500:]}")
            error.add_note(self.lab.regent("explain", SERVICE))
            raise
        with contextlib.suppress(TimeoutError):
            remaining = failed_at + HANG_S - time.monotonic()
            until("the defaults", lambda: all(it.has_written(RECOVERED_COUNT, failed_at) for it in defaults), remaining)
        for application in applications:
            application.stop()
            # The first confirmation after the fault may have been on its way already.
            gap = application.longest_gap(began_at) if application.has_written(2, failed_at) else math.inf
            self.outages[name][application.name].append(gap)

        self.lab.lab("heal")
        self.assertNotEqual(self.lab.instances()[0]["role"], "primary")
        self.assert_each_payment_exists_once(applications)

    def test_writes_resume_after_a_switchover(self) -> None:
        self.measure("switchover", lambda: self.lab.switch_over("pg3"), LOGIN_FLOOD_LIMIT_S)

    def test_writes_resume_after_a_killed_host(self) -> None:
        def kill() -> None:
            primary = self.lab.instances()[0]
            for process in ("agent_pid", "fencer_pid", "postmaster_pid"):
                # PostgreSQL ends together with its fencer.
                with contextlib.suppress(ProcessLookupError):
                    os.kill(primary[process], signal.SIGKILL)

        self.measure("killed host", kill, LOGIN_FLOOD_LIMIT_S)

    def test_writes_resume_within_three_seconds_of_a_silent_host(self) -> None:
        self.measure("silent host", lambda: self.lab.lab("cut", "pg1"))

    def test_writes_resume_within_three_seconds_if_the_host_goes_silent_during_a_statement(self) -> None:
        """The host has already acknowledged each client's packets, so TCP has nothing to retransmit."""

        def cut_during_statements() -> None:
            with contextlib.closing(self.lab.connect()) as connection:
                connection.execute("BEGIN; LOCK payments")
                count = 2 * len(COMMANDS) * WRITER_COUNT
                until("all writers to wait", lambda: connection.execute(WAITING_FOR_TABLE).rowcount >= count)
                self.lab.lab("cut", "pg1")

        self.measure("silent host during a statement", cut_during_statements)

    def test_a_commit_is_not_confirmed_until_a_standby_has_it_even_if_a_retry_finds_its_row(self) -> None:
        self.lab.restore()
        applications = self.start()
        connection = self.enterContext(self.lab.connect())
        self.lab.regent("pause", SERVICE, "--reason", "a test")
        self.addCleanup(self.lab.regent, "resume", SERVICE, "--reason", "a test")
        receivers = self.lab.wal_receivers()
        self.assertEqual(len(receivers), 2)
        with contextlib.ExitStack() as suspended:
            for receiver in receivers:
                os.kill(receiver, signal.SIGSTOP)
                suspended.callback(os.kill, receiver, signal.SIGCONT)
            requests = {application.send(): application for application in applications}

            def cancel_commits() -> bool:
                for request_id, application in requests.items():
                    self.assertFalse(application.requests[request_id].is_set(), f"no standby has {request_id}")
                connection.execute(CANCEL_COMMITS)
                retried = "SELECT FROM requests WHERE id = ANY(%s) AND attempts >= 3"
                return connection.execute(retried, [list(requests)]).rowcount == len(requests)

            until("three cancelled commits of each request", cancel_commits, 20)
        for request_id, application in requests.items():
            application.wait_for(request_id)
        self.assert_each_payment_exists_once(applications)

    def test_an_error_in_a_retry_is_reported_as_an_unknown_outcome(self) -> None:
        """A caller that was told of a failure would pay again, although the first attempt was committed."""
        self.lab.restore()
        applications = self.start()
        self.add_trigger("INSERT ON payments INITIALLY DEFERRED", "RAISE WARNING 'the wait was cancelled'")
        self.add_trigger("UPDATE ON requests", "RAISE lock_not_available")
        for application in applications:
            with self.subTest(application.driver):
                self.assertIn("unknown", application.wait_for_error(application.send()).lower())

    def test_an_error_in_a_repeated_request_is_reported_as_an_unknown_outcome_with_its_cause(self) -> None:
        """The caller repeats a request that was committed, so even the first attempt must not report a failure."""
        self.lab.restore()
        applications = self.start()
        self.add_trigger("UPDATE ON requests", "RAISE lock_not_available")
        for application in applications:
            with self.subTest(application.driver):
                request_id = application.send()
                application.wait_for(request_id)
                error = application.wait_for_error(application.send(request_id))
                self.assertIn("unknown", error.lower())
                self.assertIn("lock_not_available", error)

    def test_a_rejected_first_attempt_is_reported_as_a_failure(self) -> None:
        self.lab.restore()
        applications = self.start()
        self.add_trigger("INSERT ON payments INITIALLY DEFERRED", "RAISE check_violation")
        for application in applications:
            with self.subTest(application.driver):
                self.assertNotIn("unknown", application.wait_for_error(application.send()).lower())

    def test_a_transaction_whose_work_ignored_an_error_is_not_confirmed(self) -> None:
        """PostgreSQL answers such a COMMIT with ROLLBACK, which only pgx reports as an error."""
        self.assert_careless_work_is_rejected("ignored an error", rolls_back=False)

    def test_a_transaction_whose_work_rolled_it_back_is_not_confirmed(self) -> None:
        """A COMMIT outside a transaction succeeds. Only pgx reports it as an error."""
        self.assert_careless_work_is_rejected("ended the transaction", rolls_back=True)

    def assert_careless_work_is_rejected(self, message: str, *, rolls_back: bool) -> None:
        self.lab.restore()
        self.add_trigger("INSERT ON payments", "RAISE check_violation")
        for driver in ("psycopg", "hikari", "node-postgres"):
            with self.subTest(driver):
                command = build_careless_example(driver, self.lab.directory, rolls_back=rolls_back)
                application = Application(self.lab, driver, command=command)
                self.addCleanup(application.stop)
                self.assertIn(message, application.wait_for_error(application.send()))

    def test_a_commit_that_fails_with_the_sqlstate_of_a_crash_is_retried(self) -> None:
        """These two examples judge by the SQLSTATE. The others see that a crash has closed their connection."""
        self.lab.restore()
        applications = [it for it in self.start() if it.driver in ("hikari", "node-postgres")]
        self.enterContext(self.lab.connect()).execute("CREATE SEQUENCE commits")
        every_other = "IF nextval('commits') % 2 = 1 THEN RAISE io_error; END IF"
        self.add_trigger("INSERT ON payments INITIALLY DEFERRED", every_other)
        for application in applications:
            with self.subTest(application.driver):
                application.wait_for(application.send())
        self.assert_each_payment_exists_once(applications)

    def test_a_commit_that_ends_the_session_is_retried_whatever_its_sqlstate(self) -> None:
        """For example, PostgreSQL crashes with insufficient_privilege if its file system has become read-only."""
        self.lab.restore()
        applications = self.start()
        connection = self.enterContext(self.lab.connect())
        connection.execute("CREATE SEQUENCE fatal_commits")
        end_session = "SET exit_on_error = on; RAISE insufficient_privilege"
        only_first = f"IF nextval('fatal_commits') = 1 THEN {end_session}; END IF"
        self.add_trigger("INSERT ON payments INITIALLY DEFERRED", only_first)
        for application in applications:
            with self.subTest(application.driver):
                connection.execute("SELECT setval('fatal_commits', 1, false)")
                application.wait_for(application.send(), within=10)
        self.assert_each_payment_exists_once(applications)

    def test_the_plain_jdbc_url_finds_the_primary_although_its_first_host_is_silent(self) -> None:
        self.lab.restore()
        self.lab.lab("cut", "pg1")
        command = ["java", "DistantClient", self.lab.export("jdbc").strip()]
        # An attempt takes 2 s if it tries the silent host before the primary, which happens half of the time.
        subprocess.run(command, env={**os.environ, **self.lab.login}, capture_output=True, check=True, timeout=60)

    def test_a_slow_statement_keeps_its_connection_only_with_psycopg_and_pgx(self) -> None:
        self.lab.restore()
        applications = self.start()
        connection = self.enterContext(self.lab.connect())
        for application in applications:
            with connection.transaction():
                connection.execute("LOCK payments")
                request_id = application.send()
                until("the statement to wait", lambda: connection.execute(WAITING_FOR_TABLE).rowcount == 1)
                (backend,) = connection.execute(WAITING_FOR_TABLE).fetchone()
                # The statement must be slower than every exported timeout.
                connection.execute("SELECT pg_sleep(%s)", [GOAL_S])
            application.wait_for(request_id)
            committed_by_backend = "SELECT FROM pg_stat_activity WHERE pid = %s AND query ILIKE 'commit'"
            has_kept_connection = connection.execute(committed_by_backend, [backend]).rowcount == 1
            self.assertEqual(has_kept_connection, application.driver in ("psycopg", "pgx"), application.driver)
        self.assert_each_payment_exists_once(applications)

    def test_a_request_that_is_sent_to_every_example_at_once_is_paid_once(self) -> None:
        self.lab.restore()
        applications = self.start()
        for application in applications:
            application.send("repeated")
        for application in applications:
            application.wait_for("repeated")
        self.assert_each_payment_exists_once(applications)

    def test_a_blocked_bulk_load_needs_a_longer_host_timeout(self) -> None:
        """The manual warns that TCP_USER_TIMEOUT also expires while a healthy server does not read."""
        self.lab.restore()

        def send_while_server_is_busy(connection: psycopg.Connection) -> None:
            with contextlib.closing(connection), connection.pipeline():
                connection.execute("SELECT pg_sleep(3)")
                connection.execute("SELECT length(%s)", ["x" * 20_000_000])

        with self.assertRaises(psycopg.OperationalError):
            send_while_server_is_busy(self.lab.connect("psycopg"))
        send_while_server_is_busy(self.lab.connect("psycopg", "--host-timeout-ms", "60000"))
