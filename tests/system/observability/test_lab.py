"""Rules and dashboards in a real Prometheus that scrapes a lab. Each test leaves the lab healthy."""

import atexit
import re
import signal
import ssl
import subprocess
import tempfile
import unittest
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection, HTTPSConnection
from os import environ
from pathlib import Path

from shipped import DASHBOARDS, PANELS, RULES, selectors
from stage import Lab, Prometheus, kill, regent, until

WRITES_DOWN = "RegentWritesDown"
UNRELIABLE = "RegentInstanceUnreliable"
VARIABLES = {"$cluster": "prod", "$service": "orders", "$__rate_interval": "1m", "$__interval": "10s"}
DRILL = 'name = "and-back"\nservice = "orders"\nsteps = [{ do = "switchover" }]\n'


def interpolated(query: str) -> str:
    return re.sub(r"\$\w+", lambda found: VARIABLES[found[0]], query)


class Scraped(unittest.TestCase):
    lab: Lab
    prometheus: Prometheus

    @classmethod
    def setUpClass(cls) -> None:
        cleanup = ExitStack()
        cls.addClassCleanup(cleanup.close)
        # unittest runs no cleanup after a signal.
        atexit.register(cleanup.close)
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir=environ["REGENT_TEST_DIR"])))
        # PostgreSQL may run as another user.
        folder.chmod(0o711)
        cls.lab = Lab(folder / "lab", cleanup)
        cls.lab.add_dead_receiver(cleanup)
        cls.prometheus = Prometheus(folder, cls.lab, cleanup)
        declared = re.sub(r"(?m)^rpo_ms = .*\n", "", cls.lab.run("services", "show", "orders", "-o", "toml"))
        cls.lab.run("services", "apply", "-f", "-", stdin=declared.replace("[policy]\n", "[policy]\nrpo_ms = 30000\n"))

    def setUp(self) -> None:
        self.recover()
        self.addCleanup(self.recover)

    def recover(self) -> None:
        self.lab.heal()
        until("a commit", lambda: self.lab.commits(10))
        self.prometheus.wait_for("cluster_service:regent_writable:max == 1")
        for name in (WRITES_DOWN, "RegentNoQuorum"):
            until(f"{name} to resolve", lambda name=name: not self.prometheus.alerts(name))
        rules = [rule for group in self.prometheus.get("rules")["groups"] for rule in group["rules"]]
        self.assertEqual([rule for rule in rules if rule.get("lastError")], [])

    def assert_outage_fires(self) -> str:
        """No client can commit, and one alert says so. Returns when that alert became pending."""
        self.assertFalse(self.lab.commits(5))
        self.prometheus.wait_for(f'ALERTS{{alertname="{WRITES_DOWN}", alertstate="firing"}}')
        (alert,) = self.prometheus.alerts(WRITES_DOWN)
        labels = {"alertname": WRITES_DOWN, "cluster": "prod", "service": "orders", "severity": "critical"}
        self.assertEqual(alert["labels"], labels)
        return alert["activeAt"]

    def kill_standbys(self) -> None:
        primary = self.lab.primary()["id"]
        kill(*(it for it in self.lab.status()["instances"] if it["id"] != primary))

    def test_commits_that_wait_fire_one_alert_through_a_change_of_the_leader(self) -> None:
        self.kill_standbys()
        (pending,) = until("a pending alert", lambda: self.prometheus.alerts(WRITES_DOWN))
        (silent,) = until("silent standbys", lambda: self.prometheus.alerts(UNRELIABLE))
        old = self.lab.leader()
        kill(old)
        self.prometheus.wait_for(f'instance:regent_leader:flag{{instance!="{old["http"]}"}}')
        self.assertEqual(self.assert_outage_fires(), pending["activeAt"])
        self.assertEqual([it["activeAt"] for it in self.prometheus.alerts(UNRELIABLE)], [silent["activeAt"]])

    def test_a_failover_that_waits_for_approval_fires_and_is_counted(self) -> None:
        before = self.prometheus.wait_for("regent_service_recent_failovers")[0]["value"][1]
        self.lab.run("freeze", "add", "--service", "orders", "--until", "+1h", "--reason", "test")
        kill(self.lab.primary())
        self.assert_outage_fires()
        self.prometheus.wait_for('regent_service_approval_requests{service="orders"} == 1')
        self.prometheus.wait_for('regent_notifications_pending{receiver="pager"} > 0')
        self.prometheus.wait_for('5 < regent_notifications_oldest_pending_seconds{receiver="pager"} < 3600')
        (freeze,) = re.findall(r"(?m)^\d+", self.lab.run("freeze", "list"))
        self.lab.run("freeze", "remove", freeze, "--reason", "test")
        self.prometheus.wait_for(f"regent_service_recent_failovers == {before} + 1")
        self.prometheus.wait_for("regent_service_approval_requests == 0")

    def test_a_dead_primary_fires_while_the_leader_has_no_majority(self) -> None:
        leader = self.lab.leader()["id"]
        kill(*(it for it in self.lab.status()["nodes"] if it["id"] != leader), self.lab.primary())
        self.assert_outage_fires()
        self.prometheus.wait_for('ALERTS{alertname="RegentNoQuorum", alertstate="firing"}')

    def test_the_loss_of_all_nodes_and_agents_fires(self) -> None:
        status = self.lab.status()
        kill(*status["nodes"], *status["instances"])
        self.assert_outage_fires()
        self.assertEqual(self.prometheus.now('{__name__=~"regent_.+"}'), [])
        self.prometheus.wait_for('ALERTS{alertname="RegentNoQuorum", alertstate="firing"}')

    def test_each_selector_and_each_panel_has_data(self) -> None:
        # The panels of alerts and conditions need an outage in the past.
        if not self.prometheus.ever('ALERTS{alertstate="firing"} and on () regent_instance_condition_flag == 1'):
            self.kill_standbys()
            self.assert_outage_fires()
            self.recover()
        regent("agent", "backup", "--config", self.lab.folder / self.lab.primary()["id"] / "agent.toml")
        # The outages of the other tests stay a problem for an hour.
        problems = 'regent_service_problem_flag{severity!="ok", code!="failures_repeated"}'
        self.prometheus.wait_for(f"regent_instance_backup_age_seconds < 600 unless on () {problems}")
        plan = self.lab.folder / "drill.toml"
        plan.write_text(DRILL)
        self.lab.run("drill", "run", plan, "--wait", "--dsn", self.lab.login())
        self.prometheus.wait_for("regent_service_region_lag_seconds < (regent_service_rpo_seconds == 30)")

        for selector in selectors(" ".join(rule["expr"] for rule in RULES)):
            # A problem has a series only while it is open. test_rules.py checks those codes.
            if selector.startswith("regent_service_problem_flag"):
                self.assertTrue(self.prometheus.ever("regent_service_problem_flag"))
                continue
            self.prometheus.wait_for(selector)
            # A misspelt value in a list or a negation would still let the selector match.
            for label, values in re.findall(r'(\w+)(?:=~|!~|!=)"([^"]+)"', selector):
                for value in values.split("|"):
                    self.prometheus.wait_for(f'{selector.split("{")[0]}{{{label}="{value}"}}')
        for dashboard in DASHBOARDS:
            for variable in dashboard["templating"]["list"][1:]:
                ((series, label),) = re.findall(r"label_values\((.+), (\w+)\)", interpolated(variable["query"]))
                values = self.prometheus.get(f"label/{label}/values", **{"match[]": series})
                self.assertEqual(values, [VARIABLES[f"${variable['name']}"]])
        for panel in PANELS:
            for target in panel["targets"]:
                ask = self.prometheus.now if target.get("instant") else self.prometheus.ever
                found = until(target["expr"], partial(ask, interpolated(target["expr"])))
                legend = set(re.findall(r"\{\{(\w+)\}\}", target.get("legendFormat", "")))
                self.assertLessEqual(legend, {label for it in found for label in it["metric"]}, panel["title"])
                if panel["type"] == "stat":
                    self.assertEqual(len(found), 1, panel["title"])

    def test_promtool_accepts_the_pages_of_the_leader_and_the_primary(self) -> None:
        self.prometheus.wait_for("regent_notifications_dropped")
        pki = self.lab.folder / "pki"
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(pki / "bundle.crt")
        tls.load_cert_chain(pki / "observer-prometheus.crt", pki / "observer-prometheus.key")
        node, agent = self.lab.leader()["http"], self.lab.primary()["http"]
        for connection in (HTTPSConnection(node, context=tls), HTTPConnection(agent)):
            with closing(connection):
                connection.request("GET", "/metrics?deprecated=false")
                page = connection.getresponse().read()
            self.assertIn(b"build_info", page)
            subprocess.run(["promtool", "check", "metrics"], input=page, check=True)
