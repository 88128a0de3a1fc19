"""The example driver for MariaDB, tried as docs/drivers.md describes."""

import shlex
import tempfile
import unittest
from pathlib import Path

from stage import TTL_MS, drill_plan, run

# Debian installs PyMySQL for its own Python.
DRIVER = ["/usr/bin/python3", str(Path(__file__).resolve().parents[3] / "docs/examples/mariadb_driver.py")]


class MariaDB(unittest.TestCase):
    def test_the_driver_passes_the_check(self):
        self.assertIn("the driver passed all", run("driver", "check", "--", *DRIVER))

    def test_a_drill_loses_no_row(self):
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        lab, driver = directory / "lab", shlex.join(DRIVER)
        plan = drill_plan(directory, "orders", '"switchover"', '"stay", seconds = 2', '"home"')
        run("lab", "up", "--dir", lab, "--ttl", f"{TTL_MS}ms", "--driver", driver)
        self.addCleanup(self.clear, lab)
        report = run("lab", "exec", "--dir", lab, "--", "drill", "run", plan, "--driver", driver)
        self.assertIn("No acknowledged row was lost.", report)

    def clear(self, lab):
        # The runner shows this only for a test that has failed.
        for log in sorted(lab.glob("*/agent.log")):
            print(log, *log.read_text().splitlines()[-20:], sep="\n")
        run("lab", "down", "--dir", lab)
