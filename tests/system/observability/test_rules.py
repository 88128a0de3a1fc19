"""The rules against made-up series, and the agreement of rules, dashboards and manual. No lab runs."""

import json
import re
import subprocess
import tempfile
import unittest
from typing import Any

from scenario import ELECTION, FAULT_AT, STEP, Case, Fault, expect, inputs
from shipped import ALERTS, DASHBOARDS, FOLDER, GROUPS, PANELS, QUERIES, ROOT, RULE_FILE, RULES, selectors

INSTALLED_DOCS = "file:///usr/share/doc/regent/docs/"
ORDERS = {"service": "orders"}
PAGER = {"receiver": "pager"}
NODE = {"job": "regent-nodes", "instance": "n1"}
AGENT = {"job": "regent-agents", "instance": "pg1"}
NO_LEADER: Fault = {"is_leader": 0, "regent_service_": None}
ALL_GONE: Fault = {"regent_": None, "up{": 0}

CASES = [
    Case("WritesDown", {"writable": 0}, ORDERS, 15, 0),
    Case("WritesDown", NO_LEADER, ORDERS, 15, 0, also="NoQuorum"),
    Case("WritesDown", ALL_GONE, ORDERS, 15, 0, also="NoQuorum"),
    Case("WritesDown", {"regent_service_": None, "role_info": None}, ORDERS, 15, 0),
    Case("WritesDown", {"regent_service_": None, "with_primary": 0}, ORDERS, 15, 0),
    Case("WritesUnstable", {"writable": [1, 0]}, ORDERS, 30, 900),
    Case("ClientsRefused", {"database_read_only": 1}, ORDERS | {"condition": "database_read_only"}, 60),
    Case("NoQuorum", {"quorum_ack_age": 9}, {}, 15),
    Case("NoQuorum", ALL_GONE, {}, 15, also="WritesDown"),
    Case("ApprovalWaiting", {"approval_requests": 1}, ORDERS, 60),
    Case("ServiceWithoutPrimary", {"fenced": 1}, {"kind": "fenced"}, 60),
    Case("PrimaryNotHealthy", {"AgentDead": 1}, {"kind": "AgentDead"}, 60),
    Case("ServiceDegraded", {"status_number": 1}, ORDERS, 300),
    Case("FailoversRepeated", {"recent_failovers": 2}, ORDERS),
    Case("CommitsUnprotected", {"unprotected": 1}, ORDERS, 60),
    Case("ProblemCritical", {"fence_waived": 1}, ORDERS | {"code": "fence_waived"}, 60),
    Case("RegionBehind", {"rpo_exceeded": 1}, ORDERS, 60),
    Case("RegionBehind", {"rpo_unknown": 1}, ORDERS, 60),
    Case("ServiceQuarantined", {"services_quarantined": 1}),
    Case("ServiceQuarantined", {"_quarantined{": 1, '"service_quarantined': 1}, ORDERS),
    Case("PairImpaired", {"stalled": 1}, {"kind": "stalled"}, 60),
    Case("BackupOld", {"backup_old": 1}, ORDERS, 900),
    Case("DrillDue", {"drill_old": 1}, ORDERS, 300),
    Case("DrillStranded", {"stranded": 1}),
    Case("InstanceImpaired", {"disk_full": 1}, AGENT | ORDERS | {"condition": "disk_full"}, 120),
    Case("InstanceUnreliable", {"weak": 1}, ORDERS | {"kind": "weak"}, 120),
    Case("FenceSlow", {"fence_slowest": 0.5}, AGENT | ORDERS),
    Case("StorageProblem", {'storage_problem_flag{instance="n1"': 1}, NODE, 15),
    Case("StateMismatch", {'mismatch_flag{instance="n1"': 1}, NODE, 0, 905),
    Case("NodeQuarantined", {'quarantined_flag{instance="n1"': 1}, NODE, 60),
    Case("CertificateExpires", {'certificate_expiry_seconds{instance="n1"': 13 * 86400}, NODE),
    Case("CertificateExpires", {'ca_expiry_seconds{instance="n1"': 0}, NODE),
    Case("ClockRate", {'difference_ratio{instance="n1"': 0.003}, NODE, 300),
    Case("AuditRecordsMissing", {'missing_records{instance="n1"': 4}, NODE, 900),
    Case("NotificationsStuck", {"oldest_pending": 301}, PAGER),
    Case("NotificationsDropped", {"dropped": 8}, PAGER),
    Case("TargetDown", {'up{instance="n1"': 0}, NODE, 60),
    Case("TargetDown", {'up{instance="pg1"': 0}, AGENT, 60),
    Case("NotScraped", {"regent-agents": None}, {"job": "regent-agents"}, 60, in_all_clusters=True),
    Case("NotScraped", {"regent-nodes": None}, {"job": "regent-nodes"}, 60, also="WritesDown", in_all_clusters=True),
]


def anchors(page: str) -> set[str]:
    """The anchors of the headings of a page in docs/, as GitHub and mdBook derive them."""
    headings = re.findall(r"^#+ (.+)", (ROOT / "docs" / page).read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


class Rules(unittest.TestCase):
    def promtool(self, *arguments: str) -> None:
        done = subprocess.run(["promtool", *arguments], capture_output=True, text=True)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def evaluate(self, *tests: dict[str, Any], records_last: bool = False) -> None:
        groups = [group["name"] for group in GROUPS]
        suite = {
            # Without this key, promtool takes a random order.
            "group_eval_order": groups[::-1] if records_last else groups,
            "rule_files": [str(RULE_FILE)],
            "evaluation_interval": f"{STEP}s",
            "tests": [test | {"interval": f"{STEP}s"} for test in tests],
        }
        with tempfile.NamedTemporaryFile("w", suffix=".yml") as file:
            json.dump(suite, file)
            file.flush()
            self.promtool("test", "rules", file.name)

    def assert_silent(self, fault: Fault, *more: dict[str, str]) -> None:
        """No alert fires at any time, and none is pending in the end."""
        series = [*inputs(fault, range(ELECTION.stop + 35, 200), 180), *more]
        checks = [expect(180, "ALERTS", None), expect(180, 'max_over_time(ALERTS{alertstate="firing"}[1d])', None)]
        self.evaluate({"input_series": series, "promql_expr_test": checks})

    def test_promtool_accepts_the_files(self) -> None:
        self.promtool("check", "rules", "--lint-fatal", str(RULE_FILE))
        self.promtool("check", "config", "--syntax-only", str(FOLDER / "prometheus.yml"))

    def test_each_alert_fires_once_and_on_time_through_an_election_and_resolves(self) -> None:
        self.assertEqual({f"Regent{case.alert}" for case in CASES}, set(ALERTS))
        self.evaluate(*(case.test() for case in CASES))

    def test_an_election_restarts_no_delay_while_the_record_still_names_the_old_leader(self) -> None:
        cases = [case for case in CASES if "max_over_time(instance:" in ALERTS[f"Regent{case.alert}"]["expr"]]
        self.assertTrue(cases)
        self.evaluate(*(case.test(leader_dies) for case in cases for leader_dies in (False, True)), records_last=True)

    def test_healthy_clusters_are_silent_through_an_election(self) -> None:
        self.assert_silent({})

    def test_short_states_20_seconds_apart_do_not_add_up(self) -> None:
        fault: Fault = {kind: [0, 0, 1, 0] for kind in ("fenced", "AgentDead", "stalled")}
        self.assert_silent(fault)

    def test_the_old_state_of_an_isolated_leader_raises_no_alert(self) -> None:
        fault: Fault = {
            'is_leader_flag{instance="n1"': 1,
            'ack_age_seconds{instance="n1"': 60,
            '"fenced",instance="n1"': 1,
        }
        self.assert_silent(fault)

    def test_a_deleted_service_and_a_removed_cluster_are_forgotten(self) -> None:
        billing = {"series": 'regent_service_writable_flag{cluster="prod",service="billing"}', "values": "1+0x40"}
        self.assert_silent({"orders": None}, billing)
        self.assert_silent({"orders": None, "with_primary": 0})
        self.assert_silent({"prod": None})

    def test_the_writes_alert_outlasts_the_lookback_of_prometheus(self) -> None:
        check = expect(600, 'count(ALERTS{alertname="RegentWritesDown", alertstate="firing"})', 1)
        self.evaluate({"input_series": inputs(ALL_GONE, range(FAULT_AT, 700), 600), "promql_expr_test": [check]})


class Files(unittest.TestCase):
    def test_each_runbook_url_leads_to_a_heading_of_the_runbooks(self) -> None:
        for name, rule in ALERTS.items():
            url = rule["annotations"]["runbook_url"]
            self.assertTrue(url.startswith(f"{INSTALLED_DOCS}runbooks"), name)
            page, anchor = url.removeprefix(INSTALLED_DOCS).split("#")
            self.assertIn(anchor, anchors(page), name)

    def test_each_alert_has_a_section_with_its_severity_and_the_link_to_its_runbook(self) -> None:
        page = (ROOT / "docs/alerts.md").read_text()
        sections = dict(re.findall(r"^### (\w+)\n\n(.*?)(?=^#|\Z)", page, re.MULTILINE | re.DOTALL))
        self.assertEqual(list(sections), list(ALERTS))
        for name, rule in ALERTS.items():
            after = f", after {rule['for']}" if "for" in rule else ""
            self.assertIn(f"*{rule['labels']['severity'].title()}{after}.*", sections[name])
            runbook = rule["annotations"]["runbook_url"].removeprefix(INSTALLED_DOCS)
            self.assertIn(f"]({runbook})", sections[name])

    def test_each_metric_is_documented_and_not_deprecated(self) -> None:
        current, _ = (ROOT / "docs/metrics.md").read_text().split("## Deprecated names")
        known = {"up", "ALERTS", *re.findall(r"^\| `(regent_\w+)`", current, re.MULTILINE)}
        known |= {rule["record"] for rule in RULES if "record" in rule}
        for expression in QUERIES + [rule["expr"] for rule in RULES]:
            names = {selector.split("{")[0].removesuffix("_bucket") for selector in selectors(expression)}
            self.assertTrue(names and names <= known, expression)

    def test_the_rules_name_only_known_problems_and_a_critical_rule_reads_each_critical_one(self) -> None:
        manual = (ROOT / "docs/problems.md").read_text()
        severities = dict(re.findall(r"^\| `(\w+)` \| (\w+) \|", manual, re.MULTILINE))
        for pattern in re.findall(r'code(?:=~?|!~)"([^"]+)"', " ".join(rule["expr"] for rule in RULES)):
            for part in pattern.split("|"):
                self.assertTrue(any(re.fullmatch(part, code) for code in severities), part)
        (left_out,) = re.findall(r'code!~"([^"]+)"', ALERTS["RegentProblemCritical"]["expr"])
        pages = " ".join(rule["expr"] for rule in ALERTS.values() if rule["labels"]["severity"] == "critical")
        for part in left_out.split("|"):
            self.assertGreater(pages.count(part), 1, part)

    def test_each_panel_follows_the_chosen_data_source_and_cluster(self) -> None:
        self.assertEqual({panel["datasource"]["uid"] for panel in PANELS}, {"${datasource}"})
        for selector in selectors(" ".join(QUERIES)):
            self.assertIn('"$cluster"', selector)

    def test_panels_do_not_overlap(self) -> None:
        for dashboard in DASHBOARDS:
            boxes = [panel["gridPos"] for panel in dashboard["panels"]]
            cells = [(box["x"] + x, box["y"] + y) for box in boxes for x in range(box["w"]) for y in range(box["h"])]
            self.assertEqual(len(cells), len(set(cells)), dashboard["title"])
