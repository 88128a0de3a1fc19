"""Prometheus' own code relabels pods as the PodMonitors say, and runs the chart's rules on the result."""

import json
import re
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import yaml
from rendered import CHART, ROOT, Object, of_kind, render, run

BOTH = {"podMonitor": {"enabled": True}, "rules": {"enabled": True}}


class Monitoring(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def write(self, name: str, content: Object) -> str:
        (self.folder / name).write_text(json.dumps(content))
        return str(self.folder / name)

    def relabel(self, monitor: Object) -> str:
        """The labels of a pod that the monitor selects, as a selector of PromQL."""
        steps = monitor["spec"]["podMetricsEndpoints"][0]["relabelings"]
        discovered = {
            "__meta_kubernetes_namespace": "shop",
            "__meta_kubernetes_pod_name": monitor["spec"]["selector"]["matchLabels"]["app.kubernetes.io/component"],
            "__meta_kubernetes_pod_label_regent_example_org_coordinator": "main",
        }
        job = {
            "job_name": "pods",
            "static_configs": [{"targets": ["127.0.0.1:1"], "labels": discovered}],
            "relabel_configs": [{re.sub("([A-Z])", r"_\1", key).lower(): it[key] for key in it} for it in steps],
        }
        config = self.write(monitor["metadata"]["name"], {"scrape_configs": [job]})
        (target,) = json.loads(run("promtool", "check", "service-discovery", config, "pods"))
        return ",".join(f'{key}="{value}"' for key, value in target["labels"].items() if not key.startswith("__"))

    def test_both_options_are_off_by_default(self) -> None:
        self.assertEqual(of_kind(render(), "PodMonitor", "PrometheusRule"), [])

    def test_the_packaged_chart_has_the_shipped_rules_with_the_teams_links(self) -> None:
        run("helm", "package", CHART, "--destination", self.folder)
        rules = {"enabled": True, "docsUrl": "https://example.org/docs/"}
        (made,) = of_kind(render(next(self.folder.glob("*.tgz")), monitoring={"rules": rules}), "PrometheusRule")
        shipped = (ROOT / "deploy/observability/rules.yml").read_text()
        self.assertEqual(made["spec"], yaml.safe_load(re.sub(r"file:\S*/", "https://example.org/docs/", shipped)))

    def test_the_rules_find_the_monitors_targets_and_name_pod_and_coordinator(self) -> None:
        objects = render(monitoring=BOTH)
        # promtool always waits 30 s for further targets. No rule reads the third monitor, which is the operator's.
        with ThreadPoolExecutor() as pool:
            targets = pool.map(self.relabel, of_kind(objects, "PodMonitor")[:2])
        series = [{"series": f"up{{{it}}}", "values": "0x5"} for it in targets]
        firing = [
            'alertname="RegentNoQuorum"',
            'alertname="RegentTargetDown",job="regent-nodes",instance="node"',
            'alertname="RegentTargetDown",job="regent-agents",instance="postgres"',
        ]
        query = {
            "expr": "group by (alertname, cluster, job, instance) (ALERTS)",
            "eval_time": "3m",
            "exp_samples": [{"labels": f'{{cluster="shop/main",{it}}}', "value": 1} for it in firing],
        }
        rules = of_kind(objects, "PrometheusRule")[0]["spec"]
        suite = {
            "rule_files": [self.write("rules.yml", rules)],
            "group_eval_order": [group["name"] for group in rules["groups"]],
            "tests": [{"interval": "1m", "input_series": series, "promql_expr_test": [query]}],
        }
        run("promtool", "test", "rules", self.write("test.yml", suite))
