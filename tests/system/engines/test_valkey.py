"""Real Redis or Valkey servers under real agents, with one writer at each server."""

import contextlib
import itertools
import json
import signal
import socket
import statistics
import sys
import threading
import time
from pathlib import Path

import redis
from stage import FAULTS, NAMES, PORTS, REGENT, ROUNDS, Stage, frozen, kill_and_wait, run, send, until

# So many writes outlast several renewals. Before a renewal has carried a position, a loss has no bound.
SETTLED = 400


@contextlib.contextmanager
def session(port, timeout=20):
    with socket.create_connection(("127.0.0.1", port), timeout) as line, line.makefile("rb") as answers:

        def read():
            head = answers.readline().strip()
            if head[:1] in (b"", b"-"):
                raise ConnectionError(head)
            if head[:1] == b"*":
                return [read() for _ in range(int(head[1:]))]
            return answers.readline().strip() if head[:1] == b"$" else head[1:]

        def ask(text):
            line.sendall(text.encode() + b"\r\n")
            return read()

        yield ask


class Valkey(Stage):
    def begin(self, config='save ""', command=("regent", "driver", "valkey"), more=""):
        (self.dir / "server.conf").write_text(config + "\n")
        table = f"""[driver]
            command = {json.dumps(command)}
            data_dir = "data"
            listen_host = "127.0.0.1"
            settings.config_file = "{self.dir}/server.conf"
            {more}
            port = """
        self.declare("driver", lambda _name, port: f"{table}{port}")
        # Each acknowledged write: when it was sent, which is also its value, when it returned, and the instance.
        self.acked, self.is_over = [], threading.Event()
        for name in NAMES:
            writer = threading.Thread(target=self.write, args=[name])
            writer.start()
            self.addCleanup(writer.join)
        self.addCleanup(self.is_over.set)

    def write(self, name):
        while not self.is_over.wait(0.01):
            with contextlib.suppress(OSError), session(self.ports[name], 1) as ask:
                while not self.is_over.wait(0.005):
                    sent = time.monotonic_ns()
                    ask(f"SADD rows {sent}")
                    self.acked.append((sent, time.monotonic_ns(), name))

    def writes(self, name, count=100):
        known = len(self.acked)
        until(lambda: sum(it[2] == name for it in self.acked[known:]) >= count)
        return name

    def change(self, old, act):
        """Changes the primary. Returns the pause in seconds, and the lost writes."""
        first = len(self.acked)
        new = self.writes(act(self.writes(old, SETTLED)), 20)
        acked = self.acked[first:]
        last, next_one = max(it[0] for it in acked if it[2] == old), min(it[1] for it in acked if it[2] != old)
        self.assertLess(last, next_one, "two instances have taken writes")
        with session(self.ports[new]) as ask:
            rows = set(map(int, ask("SMEMBERS rows")))
        self.assertIn(self.acked[0][0], rows, "the data was wiped")
        return (next_one - last) / 1e9, [it[0] for it in acked if it[0] not in rows]

    def shown_ms(self):
        return self.json("explain", "s")["operation"]["loss"]["ms"]

    def switch(self, old):
        try:
            self.regent("switchover", "s", "--wait", "--reason", "test")
        except AssertionError as error:
            # The next operation has the verdict that has ended this one.
            error.add_note(self.regent("operations", "show", "s", code=None))
            for log in sorted(self.dir.glob("*/agent.log")):
                error.add_note("\n".join([str(log), *log.read_text().splitlines()[-6:]]))
            raise
        return self.moved(old)

    def test_each_fault_leaves_one_writer_and_a_switchover_loses_nothing(self):
        self.begin()
        for fault in (*FAULTS, "switchover"):
            act = self.switch if fault == "switchover" else lambda old, fault=fault: self.strike(old, fault)
            pauses, lost_count = [], 0
            for _ in range(ROUNDS * (2 if fault == "switchover" else 1)):
                pause, lost = self.change(self.whole(), act)
                self.assertLessEqual((max(lost) - min(lost)) / 1e6 if lost else 0, self.shown_ms())
                pauses.append(pause)
                lost_count += len(lost)
            figures = f"{statistics.median(pauses):.2f} / {max(pauses):.2f} s, {lost_count} writes lost"
            print(f"{fault}: {figures}", file=sys.__stderr__)
        self.assertEqual((lost_count, self.shown_ms()), (0, 0))

    def test_writes_that_no_standby_has_are_within_the_bound_beside_a_standby_that_restarts(self):
        self.begin()

        def crash(old):
            with frozen(self.pid("b", "postmaster"), self.pid("c", "postmaster")), session(self.ports[old]) as ask:
                ask("CLIENT KILL TYPE replica")
                self.writes(old, 60)
                send(signal.SIGKILL, self.pid(old, "postmaster"), self.pid("b", "postmaster"))
            return self.moved(old)

        _, lost = self.change(self.whole(), crash)
        self.assertEqual(self.whole(), "c")
        self.assertTrue(250 < (max(lost) - min(lost)) / 1e6 <= self.shown_ms())

    def test_no_script_lost_driver_or_command_by_hand_changes_the_primary(self):
        self.begin()
        server = self.pid(self.writes(self.whole()), "postmaster")
        with session(self.ports["a"]) as ask:
            ask("""EVAL "local s = redis.call('TIME')[1] while redis.call('TIME')[1] - s < 6 do end return 1" 0""")
        for number in (signal.SIGKILL, signal.SIGSTOP):
            lists = Path(f"/proc/{self.agents['a'].pid}/task").glob("*/children")
            (driver,) = (int(pid) for path in lists for pid in path.read_text().split())
            send(number, driver)
            until(lambda driver=driver: not Path(f"/proc/{driver}").exists())
            self.writes("a", 300)
        with session(self.ports["a"]) as ask:
            ask("ACL SETUSER default -info")
            until(lambda: "login_refused" in self.regent("status", "s", code=None))
            ask("ACL SETUSER default +info")
        self.start("a")
        standby = self.pid("b", "postmaster")
        with session(self.ports["b"]) as ask, self.assertRaises(OSError):
            ask("REPLICAOF NO ONE")
            ask("SET x 1")
        until(lambda: self.pid("b", "postmaster") != standby)
        self.assertEqual(self.pid(self.writes(self.whole()), "postmaster"), server)
        self.assertEqual({it[2] for it in self.acked}, {"a"})

    def test_a_password_that_changes_only_in_the_files_is_shown_and_costs_no_write(self):
        secret, users = self.dir / "password", 'save ""\nuser regent on >{} ~* &* +@all\n'
        secret.write_text("old")
        self.begin(users.format("old"), more=f'settings.user = "regent"\nsettings.password_file = "{secret}"')
        old = self.whole()
        secret.write_text("new")
        (self.dir / "server.conf").write_text(users.format("new"))
        self.assertEqual(self.change(old, self.switch)[1], [])
        until(lambda: "refuses the password" in self.regent("status", "s", code=None))

        # The manual's way out.
        for name in NAMES:
            with contextlib.suppress(OSError), session(self.ports[name]) as ask:
                ask("ACL SETUSER regent >new")
        self.whole()
        self.regent("restart", "s", "--reason", "test")
        self.assertEqual(self.change(self.whole(), self.switch)[1], [])
        until(lambda: "refuses the password" not in self.regent("status", "s", code=None))

    def test_a_driver_that_fails_within_any_call_leaves_one_writer(self):
        orders, wrapper = self.dir / "orders", Path(__file__).with_name("faulty_driver.py")
        orders.mkdir()
        self.begin(command=[sys.executable, str(wrapper), str(orders), REGENT, "driver", "valkey"])

        def crash(old):
            server = self.pid(old, "postmaster")
            (orders / f"{call}.{fault}").touch()
            if call == "hello":
                (orders / "detach.kill").touch()
            send(signal.SIGKILL, server)
            until(lambda: self.pid(old, "postmaster") != server)
            until(lambda: self.routed() or approve(), within=60)

        def approve():
            """The loss may have no bound when the candidate fails too."""
            for request in self.json("approvals", "list")["operations"]:
                self.regent("approve", "s", str(request["approval"]["id"]), "--reason", "test", code=None)

        calls = ("prepare", "observe", "ping", "detach", "promote", "admit", "follow", "sync", "hello")
        for turn in range(min(ROUNDS, 3)):
            for at, call in enumerate(calls):
                fault = ("kill", "freeze", "garble")[(at + turn) % 3]
                print(call, fault)
                # The primary's position must reach the log, or the loss has no bound.
                old = self.writes(self.whole())
                until(lambda: self.json("explain", "s")["said"]["watermark"])
                crash(self.writes(old, SETTLED))
                until(lambda: not any(orders.iterdir()))
        with session(self.ports[self.writes(self.whole())]) as ask:
            self.assertEqual(ask(f"SISMEMBER rows {self.acked[0][0]}"), b"1")
        terms = list(itertools.groupby(it[2] for it in sorted(self.acked)))
        self.assertLessEqual(len(terms), 1 + len(calls) * min(ROUNDS, 3), "two instances have taken writes in turn")

    def test_a_restart_of_all_servers_asks_and_a_rolling_one_does_not(self):
        self.begin('save ""\nappendonly yes', more="settings.kept_copies = 1")

        def restart(_old):
            self.regent("restart", "s", "--reason", "test")
            return self.whole()

        def copies():
            return set(self.dir.glob("*/data/discarded-*"))

        self.assertEqual(self.change(self.whole(), restart)[1], [])
        self.assertEqual(copies(), set(), "a rolling restart loses no write")
        old = self.whole()
        send(signal.SIGKILL, *[self.pid(name, "postmaster") for name in NAMES])
        (request,) = until(lambda: self.json("approvals", "list")["operations"])
        self.assertIsNone(self.routed())
        self.assertEqual(request["approval"]["candidate"], old)
        self.assertIn("cannot be compared", self.regent("approvals", "show", "s"))
        self.regent("approvals", "approve", "s", str(request["approval"]["id"]), "--reason", "test")
        with session(self.ports[self.writes(self.whole())]) as ask:
            self.assertEqual(ask(f"SISMEMBER rows {self.acked[0][0]}"), b"1")

        until(lambda: "discarded-" in self.regent("status", "s", code=None))
        kept = copies()
        restart(old)
        self.assertEqual((len(kept), copies()), (2, kept))
        for copy in kept:
            copy.unlink()
        until(lambda: "discarded-" not in self.regent("status", "s", code=None))

    def test_a_client_of_sentinel_follows_a_failover_and_can_change_nothing(self):
        nodes = [("127.0.0.1", next(PORTS)) for _ in self.lab["nodes"]]
        for node, (host, port) in zip(self.lab["nodes"], nodes, strict=True):
            with open(self.dir / f"lab/node-{node['id']}/node.toml", "a") as file:
                file.write(f'\n[sentinel]\nlisten = "{host}:{port}"\n')
            kill_and_wait(node["pid"])
        run("lab", "heal", "--dir", self.dir / "lab")
        self.begin()

        def counts(client):
            with contextlib.suppress(redis.RedisError):
                return client.incr("count")

        for protocol in (2, 3):
            old, sentinel = self.writes(self.whole()), redis.Sentinel(nodes, sentinel_kwargs={"protocol": protocol})
            client, listener = sentinel.master_for("s"), sentinel.sentinels[0].pubsub()
            until(lambda sentinel=sentinel: len(sentinel.discover_slaves("s")) == 2)
            listener.subscribe("+switch-master")
            self.assertEqual(until(listener.get_message)["type"], "subscribe")
            count = client.incr("count")
            new = self.strike(self.writes(old, SETTLED), "crash")
            self.assertEqual(until(lambda client=client: counts(client)), count + 1)
            switch = f"s 127.0.0.1 {self.ports[old]} 127.0.0.1 {self.ports[new]}"
            self.assertEqual(until(listener.get_message)["data"].decode(), switch)
        with session(nodes[0][1]) as ask:
            ask("AUTH former-password")
            self.assertEqual(int(ask("SENTINEL get-master-addr-by-name s")[1]), self.ports[new])
            self.assertRaisesRegex(OSError, "unknown command", ask, "SENTINEL failover s")
