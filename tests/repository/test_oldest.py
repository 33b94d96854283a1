"""The guide states the oldest versions of libraries that are tested."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_the_guide_lists_the_pinned_versions():
    pins = re.findall(r"^([\w-]+)==(\d+\.\d+)", (ROOT / "tests/oldest.txt").read_text(), re.MULTILINE)
    rows = re.findall(r"^\| ([\w-]+) \| (\d+\.\d+) \|$", (ROOT / "docs/systems.md").read_text(), re.MULTILINE)
    assert pins
    assert {name.lower(): version for name, version in rows} == dict(pins)
