"""At most one copy of a program runs, under agents and under `election campaign --fencer`."""

import json
import signal
import subprocess
import sys
from pathlib import Path

from stage import FAULTS, REGENT, ROUNDS, Stage, drill_plan, frozen, processes, run, send, until


class Singleton(Stage):
    def worker(self, port):
        (self.dir / "record").touch()
        return [sys.executable, str(Path(__file__).with_name("worker.py")), str(self.dir / "record"), str(port)]

    def table(self, _name, port):
        check = ["bash", "-c", f"read -r line </dev/tcp/127.0.0.1/{port}"]
        return f"[program]\ncommand = {json.dumps(self.worker(port))}\ncheck = {json.dumps(check)}"

    def epochs(self):
        """The epochs that have run. A line of an old epoch after one of a newer one shows two copies."""
        lines = (self.dir / "record").read_text().split("\n")[:-1]
        epochs = [tuple(map(int, line.split("."))) for line in lines]
        self.assertTrue(epochs == sorted(epochs), "two copies have run at once")
        return sorted(set(epochs))

    def test_one_copy_runs_through_each_fault_and_the_route_follows_it(self):
        self.declare("exec", self.table)
        for fault in FAULTS * ROUNDS:
            self.strike(self.whole(), fault)
        until(lambda: len(self.epochs()) == 1 + len(FAULTS) * ROUNDS)
        self.whole()
        self.assertIn("ready", self.regent("status", "s"))

    def test_it_outlasts_a_restart_of_its_agent_and_moves_on_request_beside_a_dead_host(self):
        self.declare("exec", self.table)
        server = self.pid(self.whole(), "postmaster")
        self.start("a")
        self.assertEqual(self.pid(self.whole(), "postmaster"), server)
        self.regent("restart", "s", "--reason", "new version")
        self.assertEqual(self.whole(), "b")
        self.assertTrue((self.dir / "record.terminated").exists())
        self.agents["a"].kill()
        self.regent("switchover", "s", "--wait", "--to", "c", "--reason", "test")
        self.assertEqual(self.strike(self.moved("b"), "crash"), "b")
        until(lambda: len(self.epochs()) == 4)
        self.assertIn('engine = "exec"', self.regent("verify", "s", code=2))

    def test_a_restart_replaces_the_fencer_of_the_running_copy_if_it_has_a_former_user(self):
        self.declare("exec", lambda *_: '[program]\ncommand = ["sleep", "600"]\ndir = "/"\nlog = "/dev/null"')
        old = self.whole()
        with open(self.dir / old / "agent.toml", "a") as file:
            file.write('run_as = "nobody"\n')
        fencer = self.pid(old, "fencer")
        self.start(old)
        self.assertEqual(self.whole(), old)
        self.regent("restart", "s", "--reason", "new user")
        until(lambda: self.pid(old, "fencer") != fencer)
        self.whole()
        self.regent("switchover", "s", "--wait", "--to", old, "--reason", "test")
        self.assertEqual(Path(f"/proc/{self.pid(old, 'postmaster')}").owner(), "nobody")

    def test_a_new_user_is_in_force_after_a_restart_of_the_agent_and_a_host_can_leave(self):
        self.declare("exec", lambda *_: '[program]\ncommand = ["sleep", "600"]\ndir = "/"\nlog = "/dev/null"')
        self.whole()
        with open(self.dir / "b/agent.toml", "a") as file:
            file.write('run_as = "nobody"\n')
        without_log = self.dir / "b/other.toml"
        without_log.write_text((self.dir / "b/agent.toml").read_text().replace('log = "/dev/null"', ""))
        self.assertIn("nobody cannot write /program.log", run("agent", "--config", without_log, "--check", code=2))
        self.start("b")
        self.agents[self.whole()].send_signal(signal.SIGUSR1)
        self.assertEqual(Path(f"/proc/{self.pid(self.moved('a'), 'postmaster')}").owner(), "nobody")
        self.assertEqual(self.agents["a"].wait(30), 0)

    def test_a_drill_kills_it_and_brings_it_home(self):
        self.declare("exec", self.table)
        home = self.whole()
        self.regent("drill", "run", drill_plan(self.dir, "s", '"kill"', '"stay", seconds = 1', '"home"'))
        self.assertEqual((self.routed(), len(self.epochs())), (home, 3))

    def campaign(self, name):
        words = ["election", "campaign", "e", "--ttl", "3s", "--fencer", self.dir / name, "--exec", *self.worker(0)]
        command = [REGENT, "lab", "exec", "--dir", self.dir / "lab", "--as", "client", "--", *words]
        process = self.enterContext(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
        self.addCleanup(process.kill)
        return process

    def test_the_command_of_a_campaign_ends_although_regent_is_killed_or_frozen(self):
        first = self.campaign("a")
        until(self.epochs)
        second = self.campaign("b")
        first.kill()
        until(lambda: len(self.epochs()) == 2)
        third = self.campaign("a")
        with frozen(second.pid):
            until(lambda: len(self.epochs()) == 3)
        self.assertEqual(second.wait(20), 1)
        send(signal.SIGTERM, third.pid)
        self.assertEqual((third.wait(20), len(self.epochs())), (0, 3))
        self.assertTrue((self.dir / "record.terminated").exists())
        self.assertEqual(list(processes(self.dir / "record")), [])

        once = ["election", "campaign", "e", "--fencer", self.dir / "a", "--exec"]
        self.assertIn("\nin e\n", self.regent(*once, "sh", "-c", "echo in $REGENT_ELECTION", role="client"))
        self.assertIn("exit status: 3", self.regent(*once, "sh", "-c", "exit 3", role="client", code=1))

    def test_a_hangup_stops_the_command_of_a_campaign_unless_nohup_ignores_it(self):
        (self.dir / "record").touch()
        job = ["sh", "-c", 'while sleep 0.01; do echo "$REGENT_EPOCH" >>"$0"; done', self.dir / "record"]
        words = ["election", "campaign", "e", "--ttl", "3s", "--exec", *job]
        command = [REGENT, "lab", "exec", "--dir", self.dir / "lab", "--as", "client", "--", *words]
        self.addCleanup(lambda: send(signal.SIGKILL, *processes(self.dir / "record")))
        # Under nohup, children would inherit an ignored SIGHUP. A handler here gives them the default action.
        self.addCleanup(signal.signal, signal.SIGHUP, signal.signal(signal.SIGHUP, lambda *_: None))
        for turn, (before, number) in enumerate([([], signal.SIGHUP), (["nohup"], signal.SIGTERM)], 1):
            process = self.enterContext(subprocess.Popen([*before, *command], stdout=subprocess.DEVNULL))
            self.addCleanup(process.kill)
            until(lambda turn=turn: len(self.epochs()) == turn)
            if before:
                send(signal.SIGHUP, process.pid)
                self.assertRaises(subprocess.TimeoutExpired, process.wait, 1)
            send(number, process.pid)
            self.assertEqual((process.wait(20), list(processes(self.dir / "record"))), (0, []))
