"""A plugin of pytest that writes which tests passed, failed or were skipped, for .ci/spread.py."""

import json
import time
from collections import Counter


class Recorder:
    def __init__(self, path):
        self.path = path
        self.started = time.monotonic()
        self.passed, self.failed, self.skipped = set(), set(), {}
        self.cpu_seconds = Counter()

    def pytest_collectreport(self, report):
        if not report.passed:  # a whole file was skipped, or could not be imported
            self.pytest_runtest_logreport(report)

    def pytest_runtest_logreport(self, report):
        self.cpu_seconds[report.nodeid.partition("::")[0]] += getattr(report, "cpu_seconds", 0.0)
        if report.failed:
            self.failed.add(report.nodeid)
        elif report.skipped and not hasattr(report, "wasxfail"):
            _, _, reason = report.longrepr
            self.skipped[report.nodeid] = reason.removeprefix("Skipped: ")
        elif report.when == "call":
            self.passed.add(report.nodeid)

    def pytest_sessionfinish(self, exitstatus):
        record = {
            "passed": sorted(self.passed - self.failed),
            "failed": sorted(self.failed),
            "skipped": self.skipped,
            "seconds": time.monotonic() - self.started,
            "exit_code": int(exitstatus),
            "cpu_seconds": self.cpu_seconds,
        }
        self.path.write_text(json.dumps(record), "utf-8")
