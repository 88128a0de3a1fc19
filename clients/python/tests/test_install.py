"""The two installations that scripts/test/python-client has made."""

import os
import re
import sys
import tomllib
from importlib import metadata, resources

from lab import PATIENCE, ROOT, LabTest


class Install(LabTest):
    def test_the_package_is_typed_and_has_the_version_of_the_program(self):
        workspace = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]
        self.assertEqual(metadata.version("regent-client"), workspace["package"]["version"])
        self.assertTrue(resources.files("regent_client").joinpath("py.typed").is_file())

    def test_the_example_runs_with_the_package_from_a_path_and_from_a_git_url(self):
        pythons = {"path": sys.executable, "git": os.environ["REGENT_PYTHON_FROM_GIT"]}
        runs = {name: self.start(python, ROOT / "docs/examples/campaign.py", name) for name, python in pythons.items()}
        for election, process in runs.items():
            epochs = re.findall(r"step \d under epoch (.+)", process.communicate(timeout=PATIENCE)[0])
            self.assertEqual((process.returncode, len(epochs), len(set(epochs))), (0, 10, 1), election)
            self.assertIsNone(self.client().leader(election))
