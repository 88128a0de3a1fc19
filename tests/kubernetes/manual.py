"""Runs the commands of the manual on the client, as they are printed."""

import re

import kube
import yaml
from kube import expect, say

PAGES = [kube.ROOT / "docs/kubernetes.md", kube.ROOT / "docs/kubernetes-data.md"]
VERSION = yaml.safe_load((kube.ROOT / "deploy/helm/regent/Chart.yaml").read_text())["appVersion"]
IMAGE = f"localhost/regent:{VERSION}"
NEW_IMAGE = "localhost/regent:next"


def blocks(kind: str = "sh") -> dict[str, list[str]]:
    """The code blocks in one language, by the heading above them."""
    found: dict[str, list[str]] = {}
    heading, text = "", "".join(page.read_text() for page in PAGES)
    for title, language, code in re.findall(r"^#+ ([^\n]+)|^```(\w*)\n(.*?)^```", text, re.M | re.S):
        heading = title or heading
        if language == kind:
            found.setdefault(heading, []).append(code)
    return found


def run(commands: str) -> str:
    script = f"""ln -sfn '{kube.ROOT}/deploy' deploy
export REGISTRY=localhost NEW_IMAGE={NEW_IMAGE} BOTH_IMAGE=localhost/regent:14-15
{kube.prelude()}
trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
{commands}"""
    return kube.cluster("in", "client", "bash", "-euo", "pipefail", "-c", script, within=700)


def follow(heading: str, variables: str = "") -> str:
    say(f"  manual: {heading}")
    expect(heading in blocks(), f'the manual has no commands under "{heading}"')
    return run(f"{variables}\n" + "".join(blocks()[heading]))
