"""The demo, a lab and a drill with Valkey, as docs/valkey.md describes them."""

import json
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path

import redis
from stage import REGENT, TTL_MS, drill_plan, processes, run, send, until


class Lab(unittest.TestCase):
    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.lab = self.dir / "lab"

    def test_the_demo_keeps_its_claims_and_leaves_nothing(self):
        shown = json.loads(run("demo", "--engine", "valkey", "--dir", self.lab, "-o", "json"))
        self.assertEqual([it["holds"] for it in shown["claims"]], [True] * 4)
        self.assertEqual(list(processes(self.lab)), [])

    def test_an_option_of_postgresql_is_refused_by_name(self):
        said = run("lab", "up", "--dir", self.lab, "--engine", "valkey", "--mode", "quorum", code=2)
        self.assertIn("--mode quorum needs", said)

    def test_a_switchover_without_a_proof_leaves_the_primary_running(self):
        up = [REGENT, "lab", "up", "--dir", self.lab, "--engine", "valkey", f"--ttl={TTL_MS}ms"]
        subprocess.run(["setpriv", "--bounding-set=-sys_admin", *up], check=True, capture_output=True, timeout=120)
        self.addCleanup(run, "lab", "down", "--dir", self.lab)
        regent = ["lab", "exec", "--dir", self.lab, "--"]
        said = run(*regent, "switchover", "orders", "--reason", "test", "--wait", "--within", "20s", code=None)
        self.assertIn("CAP_SYS_ADMIN", said)
        self.assertIn("db1 is primary", run("lab", "status", "--dir", self.lab))

        agent = self.lab / "db1/agent.toml"
        send(signal.SIGUSR1, *processes(agent))
        until(lambda: not list(processes(agent)), within=60)
        operations = json.loads(run(*regent, "operations", "list", "-o", "json"))["operations"]
        self.assertEqual([it["kind"] for it in operations].count("switchover"), 1, "a shutdown has planned more")

    def test_a_drill_needs_a_login_takes_each_step_and_removes_its_key(self):
        lab = json.loads(run("lab", "up", "--dir", self.lab, "--engine", "valkey", f"--ttl={TTL_MS}ms", "-o", "json"))
        self.addCleanup(run, "lab", "down", "--dir", self.lab)
        steps = '"switchover"', '"home"', '"cut_replication", seconds = 1', '"kill", instance = "db3"', '"lose_zone"'
        regent = ["lab", "exec", "--dir", self.lab, "--"]
        drill = [*regent, "drill", "run", drill_plan(self.dir, "orders", *steps)]
        self.assertIn("--driver-settings", run(*drill, code=1))
        login = json.dumps({"user": "app", "password_file": f"{self.lab}/app.password"})
        self.assertIn("No acknowledged row was lost.", run(*drill, "--driver-settings", login))
        sentinel = redis.Sentinel([node["sentinel"].split(":") for node in lab["nodes"]])
        self.assertEqual(sentinel.master_for("orders", username="app", password=lab["password"]).keys(), [])
        for verb in ("doctor", "explain orders", "operations show orders"):
            self.assertNotRegex(run(*regent, *verb.split(), code=None), r"PostgreSQL|\bWAL\b|^$")
