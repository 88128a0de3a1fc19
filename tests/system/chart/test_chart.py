"""The chart's objects and rights, and their agreement with the code and the manual."""

import re
import unittest

import yaml
from rendered import CHART, ROOT, Object, definitions, of_kind, render, run


def rights(objects: list[Object]) -> set[tuple[str, str, str]]:
    """The namespace, resource and verb of each right that is bound. An empty namespace stands for all."""
    roles = {(it["kind"], it["metadata"].get("namespace", ""), it["metadata"]["name"]): it for it in objects}
    found = set()
    for binding in of_kind(objects, "RoleBinding", "ClusterRoleBinding"):
        namespace, role = binding["metadata"].get("namespace", ""), binding["roleRef"]
        for rule in roles[role["kind"], namespace if role["kind"] == "Role" else "", role["name"]]["rules"]:
            found |= {(namespace, resource, verb) for resource in rule["resources"] for verb in rule["verbs"]}
    return found


class Chart(unittest.TestCase):
    def test_helm_finds_no_fault(self) -> None:
        run("helm", "lint", "--strict", CHART, "--set=image.repository=localhost/regent")

    def test_chart_and_operator_have_the_version_of_regent(self) -> None:
        chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
        for manifest in ("Cargo.toml", "src/operator/Cargo.toml"):
            version = re.findall(r'(?m)^version = "(.*)"', (ROOT / manifest).read_text())[0]
            self.assertEqual((chart["version"], chart["appVersion"]), (version, version), manifest)

    def test_the_crds_are_the_operators_and_an_uninstall_keeps_them(self) -> None:
        made = of_kind(render(), "CustomResourceDefinition")
        self.assertEqual([it["spec"] for it in made], [it["spec"] for it in definitions()])
        self.assertEqual([it["metadata"]["annotations"]["helm.sh/resource-policy"] for it in made], ["keep"] * 2)
        self.assertEqual(of_kind(render(crds={"install": False}), "CustomResourceDefinition"), [])

    def test_a_wrong_value_is_refused_by_its_name(self) -> None:
        for name, values in [
            ("image.repository", {"image": {}}),
            ("repository", {"image": {"repository": "localhost/regent:1"}}),
            ("watchNamespace", {"watchNamespace": ["shop"]}),
            ("watchNamespaces", {"watchNamespaces": [""]}),
            ("level", {"log": {"level": "loud"}}),
            ("intervalSeconds", {"monitoring": {"podMonitor": {"intervalSeconds": 30}}}),
        ]:
            with self.subTest(name), self.assertRaisesRegex(RuntimeError, name):
                render(**values)

    def test_values_reach_the_pod_and_cannot_break_its_selector(self) -> None:
        digest = "sha256:" + "0" * 64
        placement = {"nodeSelector": {"a": "b"}, "tolerations": [{"key": "c"}], "priorityClassName": "d"}
        objects = render(
            image={"repository": "localhost:5000/regent", "tag": "1", "digest": digest},
            podLabels={"team": "db", "app.kubernetes.io/name": "other"},
            watchNamespaces=["shop"],
            **placement,
        )
        spec = of_kind(objects, "Deployment")[0]["spec"]
        pod, labels = spec["template"]["spec"], spec["template"]["metadata"]["labels"]
        self.assertEqual(pod, pod | placement)
        self.assertEqual(labels, labels | spec["selector"]["matchLabels"] | {"team": "db"})
        self.assertIn(f"--image=localhost:5000/regent:1@{digest}", pod["containers"][0]["args"])
        self.assertIn("--namespace=shop", pod["containers"][0]["args"])

    def test_one_pull_secret_reaches_the_operator_and_its_pods_and_openshift_chooses_the_id(self) -> None:
        objects = render(image={"repository": "localhost/regent", "pullSecrets": ["registry"]}, openshift=True)
        pod = of_kind(objects, "Deployment")[0]["spec"]["template"]["spec"]
        self.assertEqual(pod["imagePullSecrets"], [{"name": "registry"}])
        self.assertLessEqual({"--image-pull-secret=registry", "--openshift"}, set(pod["containers"][0]["args"]))
        self.assertNotIn("runAsUser", pod["securityContext"])

    def test_the_manual_lists_exactly_the_fields_of_each_kind(self) -> None:
        page = (ROOT / "docs/kubernetes.md").read_text()
        for spec in (it["spec"] for it in definitions()):
            table = page.split(f"\n### {spec['names']['kind']}\n")[1].split("\n#")[0]
            listed = re.findall(r"`(\w+)`", " ".join(re.findall(r"(?m)^\|[^|]*", table)))
            schema = spec["versions"][0]["schema"]["openAPIV3Schema"]
            self.assertCountEqual(listed, list(schema["properties"]["spec"]["properties"]))


class Rights(unittest.TestCase):
    def test_outside_its_watched_namespaces_the_operator_has_only_workers_and_its_lease(self) -> None:
        everywhere, limited = rights(render()), rights(render(watchNamespaces=["shop", "123"]))
        outside = {("", "nodes", verb) for verb in ("get", "list", "watch")}
        outside |= {("home", "leases", verb) for verb in ("get", "create", "update")}
        inside = {(namespace, *right[1:]) for namespace in ("shop", "123") for right in everywhere - outside}
        self.assertEqual(limited, outside | inside)

    def test_the_operator_can_let_the_routers_publish_pod_addresses_on_openshift(self) -> None:
        self.assertIn(("", "endpointslices/restricted", "create"), rights(render(openshift=True)))

    def test_the_operator_has_rights_only_on_the_kinds_that_its_code_names(self) -> None:
        code = "".join(path.read_text() for path in (ROOT / "src/operator").rglob("*.rs"))
        named = set(re.findall(r'Kind::new\(\s*[^,]+,\s*"\w+",\s*"(\w+)"', code))
        granted = rights(render(openshift=True))
        kinds = {re.sub("/(status|finalizers|restricted)$", "", resource) for _, resource, _ in granted}
        self.assertEqual(kinds, named)
        self.assertEqual({verb for *_, verb in granted} & {"*", "bind", "escalate", "impersonate"}, set())
