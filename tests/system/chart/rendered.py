"""What Helm makes of the chart."""

import json
import subprocess
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "deploy/helm/regent"
Object = dict[str, Any]


def run(*command: str | Path, given: str = "") -> str:
    done = subprocess.run(command, input=given, capture_output=True, text=True, timeout=600)
    if done.returncode != 0:
        raise RuntimeError(done.stdout + done.stderr)
    return done.stdout


def render(chart: Path = CHART, **values: Any) -> list[Object]:
    given = json.dumps({"image": {"repository": "localhost/regent"}} | values)
    text = run("helm", "template", "regent", chart, "-n", "home", "--kube-version=1.34.0", "-f", "-", given=given)
    return [it for it in yaml.safe_load_all(text) if it]


def of_kind(objects: list[Object], *kinds: str) -> list[Object]:
    return [it for it in objects if it["kind"] in kinds]


def definitions() -> list[Object]:
    return json.loads((CHART / "files/crds.json").read_text())["items"]
