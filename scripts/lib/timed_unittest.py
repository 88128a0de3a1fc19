"""`python -m unittest`, which also adds the duration of each test to the file REGENT_TIMES (see scripts/lib/times)."""

import os
import time
import unittest


class TimedResult(unittest.TextTestResult):
    def startTest(self, test: unittest.TestCase) -> None:
        self.began = time.monotonic()
        super().startTest(test)

    def stopTest(self, test: unittest.TestCase) -> None:
        super().stopTest(test)
        if path := os.environ.get("REGENT_TIMES"):
            with open(path, "a") as times:
                times.write(f"test\t{time.monotonic() - self.began:.3f}\t{test.id()}\n")


class TimedRunner(unittest.TextTestRunner):
    def _makeResult(self) -> TimedResult:
        return TimedResult(self.stream, self.descriptions, self.verbosity)


if __name__ == "__main__":
    unittest.main(module=None, testRunner=TimedRunner)
