"""The package may only shrink."""

from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "lakeshore"
MOST_LINES = 223_718
"""A change that removes lines lowers this cap to its result. Raising it needs the maintainers' agreement."""


def test_the_package_stays_below_its_cap():
    n_lines = sum(file.read_bytes().count(b"\n") for file in PACKAGE.rglob("*.py"))
    assert n_lines <= MOST_LINES, "replace a mechanism instead of adding one, and delete what it replaces"
    assert n_lines > MOST_LINES - 500, f"lower MOST_LINES to {n_lines:_}"
