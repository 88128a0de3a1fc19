"""The health checks for Argo CD, in Lua 5.1 and without the libraries that Argo CD withholds."""

import json
import unittest
from typing import Any

import yaml
from rendered import ROOT, Object, definitions, run

CHECKS = yaml.safe_load((ROOT / "deploy/argocd/health.yaml").read_text())["data"]
PREFIX = "resource.customizations.health."
WELL = {"Ready": "True", "Protected": "True", "Reconciling": "False", "Stalled": "False"}


def literal(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ",".join(f"[{literal(key)}]={literal(it)}" for key, it in value.items()) + "}"
    if isinstance(value, list):
        return "{" + ",".join(map(literal, value)) + "}"
    return json.dumps(value)


def health(resource: Object) -> str:
    program = f"""
        getmetatable("").__index = nil
        string, math, io, os = nil
        obj = {literal(resource)}
        local result = (function() {CHECKS[f"{PREFIX}regent.example.org_{resource['kind']}"]} end)()
        print(result.status .. ": " .. result.message)"""
    return run("lua5.1", "-", given=program).strip()


def sample(spec: Object | None = None, kind: str = "Postgres", **changed: str) -> Object:
    """Each condition is given as STATUS or STATUS/REASON, and has its type as its message."""
    conditions = [
        {"type": name, "status": it.partition("/")[0], "reason": it.partition("/")[2], "message": name}
        for name, it in (WELL | changed).items()
    ]
    status = {"observedGeneration": 2, "conditions": conditions}
    return {"kind": kind, "metadata": {"generation": 2}, "spec": spec or {}, "status": status}


class Health(unittest.TestCase):
    def test_each_kind_has_a_check(self) -> None:
        keys = [f"{PREFIX}{it['spec']['group']}_{it['spec']['names']['kind']}" for it in definitions()]
        self.assertCountEqual(keys, list(CHECKS))

    def test_a_missing_or_old_status_is_never_healthy(self) -> None:
        new = sample()
        del new["status"]
        self.assertRegex(health(new), "^Progressing")
        self.assertRegex(health(sample() | {"metadata": {"generation": 3}}), "^Progressing")
        self.assertRegex(health(sample() | {"status": {"observedGeneration": 2}}), "^Unknown")

    def test_the_condition_that_decides_gives_the_message(self) -> None:
        paused = {"paused": True}
        for expected, resource in [
            ("Healthy: Ready", sample()),
            ("Healthy: Ready", sample(kind="Coordinator")),
            ("Healthy: Ready", sample(Armed="False")),
            ("Healthy: Ready", sample({"instances": 1}, Protected="False")),
            ("Progressing: Reconciling", sample(Reconciling="True", Ready="False/NoPrimaryYet")),
            ("Progressing: BackedUp", sample(BackedUp="False/NoBackup")),
            ("Degraded: Stalled", sample(Reconciling="True", Stalled="True")),
            ("Degraded: ApprovalNeeded", sample(Reconciling="True", ApprovalNeeded="True")),
            ("Degraded: Ready", sample(Ready="False/NotRouted")),
            ("Degraded: Protected", sample(kind="Coordinator", Protected="False")),
            ("Degraded: BackedUp", sample(BackedUp="False/ArchiveFails")),
            ("Unknown: Ready", sample(Ready="Unknown", Protected="Unknown")),
            ("Unknown: Protected", sample(Protected="Unknown")),
            ("Suspended: spec.paused is set", sample(paused, Reconciling="True")),
            ("Healthy: Ready", sample(Ready="False/Following", Protected="False", BackedUp="Unknown")),
            ("Suspended: spec.stopped is set", sample({"stopped": True}, Ready="False/Stopped")),
            ("Degraded: Ready", sample(paused, Reconciling="True", Ready="False")),
        ]:
            with self.subTest(resource):
                self.assertEqual(health(resource), expected)
