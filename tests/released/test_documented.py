"""All that the docs of the previous release show still exists, except what `removals.txt` allows."""

import json
import subprocess
import sys

import pytest
from released.documented import broken_calls, extract, shown_parameters
from released.releases import PINNED, RELEASES, unpacked

DOCUMENTED = json.loads((PINNED / "documented.json").read_text("utf-8"))


def check(documented):
    """Run the check in a process of its own, since the magics make one look like a kernel."""
    command = [sys.executable, "-P", PINNED / "documented.py", "check", documented, PINNED / "removals.txt"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=240)
    assert "Traceback" not in done.stderr, done.stderr
    return done.returncode, done.stdout.splitlines()


@pytest.mark.slow
def test_nothing_that_was_documented_is_gone():
    assert check(PINNED / "documented.json") == (0, [])


@pytest.mark.slow
def test_the_check_names_each_kind_of_loss(tmp_path):
    shown = {
        "python": {
            "lakeshore.SyncQueue.lost": None,
            "lakeshore.SyncQueue.cancel": [
                ["id", "POSITIONAL_OR_KEYWORD", False],
                ["lost", "KEYWORD_ONLY", True],
            ],
            "lakeshore.RunContext.attempt": None,
        },
        "command": {"lakeshore ls": ["--tag", "--lost"], "lakeshore lost": []},
        "route": ["GET /readyz", "GET /v1/lost"],
        "variable": ["LAKESHORE_HOME", "LAKESHORE_LOST"],
        "extra": ["postgres", "lost"],
        "magic": {"%%lakeshore submit": ["--wait", "--lost"], "%lakeshore lost": [], "%lakeshore auto": []},
    }
    (tmp_path / "shown.json").write_text(json.dumps(shown))
    lost = [
        "python lakeshore.SyncQueue.lost",
        "python lakeshore.SyncQueue.cancel(lost)",
        "command lakeshore ls --lost",
        "command lakeshore lost",
        "route GET /v1/lost",
        "variable LAKESHORE_LOST",
        "extra lost",
        "magic %%lakeshore submit --lost",
        "magic %lakeshore lost",
    ]
    assert check(tmp_path / "shown.json") == (1, lost)


def test_the_list_is_that_of_the_previous_release(tmp_path):
    pages = unpacked(RELEASES[-1].commit, tmp_path, "README.md", "docs", "notebooks", "deploy")
    assert extract(pages) == DOCUMENTED


@pytest.mark.parametrize(
    ("shown", "today", "problems"),
    [
        ("a, b=1", lambda a, b=1, c=1: None, []),
        ("a, *, b", lambda a, **options: None, []),
        ("a, /", lambda renamed, /, *more: None, []),
        ("a, b=1", lambda a: None, ["b", "positions"]),
        ("a, *more", lambda a: None, ["more"]),
        ("a", lambda a, b: None, ["b is required"]),
        ("a, *, b=1", lambda a, *, b: None, ["b is required"]),
        ("a, b", lambda b, a: None, ["positions"]),
    ],
)
def test_the_rule_of_arguments(shown, today, problems):
    assert list(broken_calls(shown_parameters(f"```py\nf({shown})\n```"), today)) == problems
