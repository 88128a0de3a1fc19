"""Turns a fault into a test for `promtool test rules`.

Each scenario has two clusters with the same names. `other` stays healthy. In `prod` the fault begins at FAULT_AT, and
the leader changes right after that, with two scrapes in which no node leads. The old leader stays up, or is down
for these two scrapes.
"""

from dataclasses import dataclass, field
from itertools import groupby
from typing import Any

from shipped import ALERTS

# All times are seconds.
STEP = 5
FAULT_AT = 15
ELECTION = range(FAULT_AT + STEP, FAULT_AT + 3 * STEP)
YEAR = 365 * 86400

# The series of a healthy cluster.
OF_LEADER = {
    'regent_service_writable_flag{service="orders"}': 1,
    'regent_service_status_number{service="orders"}': 0,
    **{
        f'regent_service_problem_flag{{service="orders",code="{code}",severity="{severity}",planned="{planned}"}}': 0
        for code, severity, planned in [
            ("writes_down", "warning", "true"),
            ("database_read_only", "critical", "false"),
            ("commits_unprotected", "critical", "false"),
            ("fence_waived", "critical", "false"),
            ("backup_old", "warning", "false"),
            ("rpo_exceeded", "warning", "false"),
            ("rpo_unknown", "warning", "false"),
            ("drill_old", "warning", "false"),
            ("fencer_weak", "warning", "false"),
            ("service_quarantined", "critical", "false"),
        ]
    },
    'regent_service_approval_requests{service="orders"}': 0,
    'regent_service_recent_failovers{service="orders"}': 1,
    'regent_notifications_oldest_pending_seconds{receiver="pager"}': 20,
    'regent_notifications_dropped{receiver="pager"}': 7,
}
ZERO_ON_FOLLOWERS = {
    'regent_role_verdicts{kind="Healthy"}': 1,
    'regent_role_verdicts{kind="AgentDead"}': 0,
}
OF_NODE = {
    "up{}": 1,
    "regent_raft_quorum_ack_age_seconds{}": 0,
    'regent_role_services{kind="with_primary"}': 1,
    'regent_role_services{kind="fenced"}': 0,
    'regent_drill_services{kind="stranded"}': 0,
    'regent_pair_sites{kind="streaming"}': 2,
    'regent_pair_sites{kind="stalled"}': 0,
    "regent_topology_services_quarantined{}": 0,
    "regent_storage_problem_flag{}": 0,
    "regent_raft_state_hash_mismatch_flag{}": 0,
    "regent_raft_node_quarantined_flag{}": 0,
    "regent_tls_certificate_expiry_seconds{}": YEAR,
    "regent_tls_ca_expiry_seconds{}": YEAR,
    "regent_clock_rate_difference_ratio{}": 0.001,
    "regent_audit_missing_records{}": 0,
}
OF_AGENT = {
    "up{}": 1,
    'regent_agent_role_info{service="orders"}': 1,
    'regent_instance_condition_flag{service="orders",condition="replay_delayed"}': 1,
    'regent_instance_condition_flag{service="orders",condition="disk_full"}': 0,
    'regent_instance_fence_slowest_seconds{service="orders"}': 0.1,
    'regent_instance_fence_budget_seconds{service="orders"}': 0.4,
}

# Maps a part of a series' text to its value during the fault. None removes the series, and a list repeats.
# The last part that matches wins.
Fault = dict[str, float | list[float] | None]


def series_at(time: int, leader_dies: bool) -> dict[str, float]:
    """The healthy series of both clusters, without the zeros of followers."""
    found: dict[str, float] = {}
    for cluster in ("prod", "other"):
        leader = "n1" if cluster == "other" or time < ELECTION.start else None if time in ELECTION else "n2"
        pages = [("regent-agents", "pg1", OF_AGENT)]
        for node in ("n1", "n2"):
            page = {**OF_NODE, "regent_raft_is_leader_flag{}": int(node == leader)}
            if node == leader:
                page |= OF_LEADER | ZERO_ON_FOLLOWERS
            elif leader_dies and leader is None and node == "n1":
                page = {"up{}": 0}
            pages.append(("regent-nodes", node, page))
        for job, instance, page in pages:
            target = f'instance="{instance}",job="{job}",cluster="{cluster}"'
            found |= {f"{name[:-1]},{target}}}".replace("{,", "{"): value for name, value in page.items()}
    return found


def inputs(
    fault: Fault, during: range, until: int, clusters: str = 'cluster="prod"', leader_dies: bool = False
) -> list[dict[str, str]]:
    """The input series in promtool's notation. A series that vanishes is stale, as after a real scrape."""
    scrapes = {time: series_at(time, leader_dies) for time in range(0, until + STEP, STEP)}
    names = sorted({name for scrape in scrapes.values() for name in scrape})
    assert all(any(part in name for name in names) for part in fault), fault
    series = []
    for name in names:
        changes = [value for part, value in fault.items() if part in name and clusters in name]
        stays = not leader_dies and any(name.startswith(it[:-1]) for it in ZERO_ON_FOLLOWERS)
        absent = 0 if stays else None
        values = []
        for time, scrape in scrapes.items():
            value = changes[-1] if changes and time in during and name in scrape else scrape.get(name, absent)
            values.append(value[time // STEP % len(value)] if isinstance(value, list) else value)
        runs = [(value, len(list(run))) for value, run in groupby(values)]
        words = [" ".join(["stale"] * count) if value is None else f"{value}+0x{count - 1}" for value, count in runs]
        series.append({"series": name, "values": " ".join(words)})
    return series


def expect(time: int, expression: str, value: float | None) -> dict[str, Any]:
    """The check that an expression without labels has this value, or with None that it has no result."""
    samples = [] if value is None else [{"labels": "{}", "value": value}]
    return {"eval_time": f"{time}s", "expr": expression, "exp_samples": samples}


@dataclass
class Case:
    """A fault, and the alert that it must raise exactly once."""

    alert: str
    fault: Fault
    labels: dict[str, str] = field(default_factory=dict)
    fires_after: int = 0
    resolves_within: int = 35
    also: str = ""  # A pattern of the other alerts that may fire.
    in_all_clusters: bool = False

    def test(self, leader_dies: bool = False) -> dict[str, Any]:
        """The alert fires on time, stays through the election, is the only one, and resolves."""
        name = f"Regent{self.alert}"
        fires_at = FAULT_AT + self.fires_after
        during = range(FAULT_AT, max(fires_at, ELECTION.stop) + 2 * STEP)
        until = during.stop + self.resolves_within
        labels = self.labels | ALERTS[name]["labels"] | ({} if self.in_all_clusters else {"cluster": "prod"})
        annotations = dict(ALERTS[name]["annotations"])
        for label, value in labels.items():
            annotations["summary"] = annotations["summary"].replace(f"{{{{ $labels.{label} }}}}", value)
        firing = [{"exp_labels": labels, "exp_annotations": annotations}]
        wanted = {fires_at - STEP: [], **dict.fromkeys(range(fires_at, during.stop, STEP), firing), until: []}
        others = f'ALERTS{{alertstate="firing", alertname!~"Regent({self.alert}|{self.also})"}}'
        clusters = "" if self.in_all_clusters else 'cluster="prod"'
        return {
            "name": f"{name}: {self.fault}, {leader_dies=}",
            "input_series": inputs(self.fault, during, until, clusters, leader_dies),
            "alert_rule_test": [
                {"eval_time": f"{time}s", "alertname": name, "exp_alerts": alerts} for time, alerts in wanted.items()
            ],
            "promql_expr_test": [expect(until, f"max_over_time({others}[1d])", None)],
        }
