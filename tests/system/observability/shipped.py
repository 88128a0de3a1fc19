"""The files of deploy/observability, parsed."""

import json
import re
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).resolve().parents[3]
FOLDER = ROOT / "deploy/observability"
RULE_FILE = FOLDER / "rules.yml"
GROUPS: list[dict[str, Any]] = yaml.safe_load(RULE_FILE.read_text())["groups"]
RULES = [rule for group in GROUPS for rule in group["rules"]]
ALERTS = {rule["alert"]: rule for rule in RULES if "alert" in rule}
DASHBOARDS = [json.loads((FOLDER / f"dashboards/{name}.json").read_text()) for name in ("fleet", "service")]
PANELS: list[dict[str, Any]] = [panel for dashboard in DASHBOARDS for panel in dashboard["panels"]]
QUERIES: list[str] = [target["expr"] for panel in PANELS for target in panel["targets"]]


def selectors(expression: str) -> list[str]:
    """The series selectors of a PromQL expression, each with its matchers."""
    return re.findall(r"\b(?:[\w:]*regent_[\w:]+|up|ALERTS)\b(?:\{[^}]*\})?", expression)
