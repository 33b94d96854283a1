"""Programs that were written against the releases run, and print what they printed then."""

from __future__ import annotations

import ast
import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest
from released.stores import (
    EIGHTH,
    FIFTH,
    FIRST,
    FOURTH,
    KINDS,
    NINTH,
    SECOND,
    SEVENTH,
    SIXTH,
    THIRD,
    runs_stored_functions,
    sqlite,
)

MAY_GROW = ("row", "errors", "names")
"""The lines that list names: a later release may add to them."""
DIRECTORIES = {
    FIFTH: ["/opt/released/t"],
    SEVENTH: ["/opt/released/t"],
    EIGHTH: ["/opt/released/t/tmpq_c69n8j", "/opt/released/t/tmpmjojnucn/project"],
    NINTH: ["/opt/released/t/tmpl0lkadft", "/opt/released/t/tmpw3vurj_a/project"],
}
"""Where the jobs were submitted. A queued notebook needs its directory, and since 0.5.0 so does a cell."""
each_release = pytest.mark.parametrize(
    "release", [SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH], ids=lambda folder: folder.name
)


def printed(folder: Path, program: str, *arguments: str | Path) -> list[str]:
    command = [sys.executable, "-X", "utf8", FIRST / program, *arguments]
    env = os.environ | {"LAKESHORE_HOME": str(folder / "home")}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, encoding="utf-8", timeout=240)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def recorded(path: Path) -> list[str]:
    return path.read_text("utf-8").splitlines()


def without_additions(today: list[str], released: list[str]) -> list[str]:
    """Return today's lines without the names that were added to those which may grow."""
    known = dict(line.split(": ", 1) for line in released)
    lines = []
    for line in today:
        name, _, value = line.partition(": ")
        if name in MAY_GROW:
            old = ast.literal_eval(known[name])
            line = f"{name}: {[each for each in ast.literal_eval(value) if each in old]}"
        lines.append(line)
    return lines


def test_it_prints_the_same(tmp_path):
    released = recorded(FIRST / "program.txt")
    assert without_additions(printed(tmp_path, "program.py"), released) == released


@runs_stored_functions
@pytest.mark.parametrize("restore", KINDS)
@each_release
def test_it_prints_the_same_of_a_released_store(release, restore, tmp_path):
    today = printed(tmp_path, "program.py", restore(release, tmp_path), release / "ids.json")
    assert today == recorded(release / "says.txt")


@pytest.fixture
def directories(release):
    """Create the directories that the release's unfinished jobs need, and remove them afterwards."""
    with contextlib.ExitStack() as stack:
        for folder in map(Path, DIRECTORIES.get(release, ())):
            for each in (*reversed(folder.parents), folder):
                if not each.exists():
                    if not os.access(each.parent, os.W_OK):
                        pytest.skip(f"needs the directory {folder}")
                    each.mkdir()
                    stack.callback(each.rmdir)
        yield


@pytest.mark.variants("6d95d64-sqlite", "49769ae-postgres", "1aec0384-sqlite")
@pytest.mark.slow
@runs_stored_functions
@pytest.mark.parametrize("restore", KINDS)
@each_release
def test_released_workflows_are_finished(release, restore, tmp_path, directories):
    today = printed(tmp_path, "workflows.py", "read", restore(release, tmp_path))
    assert [line for line in today if line.startswith("> ")] == recorded(release / "workflows.txt")


@pytest.mark.variants("49769ae-postgres", "fa3eebf8-sqlite", "43802ecd-sqlite", "1aec0384-sqlite")
@pytest.mark.slow
@runs_stored_functions
@pytest.mark.parametrize("restore", KINDS)
@pytest.mark.parametrize(
    "release", [THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH], ids=lambda folder: folder.name
)
def test_released_cells_are_loaded_and_finished(release, restore, tmp_path, directories):
    today = printed(tmp_path, "cells.py", restore(release, tmp_path))
    assert [line for line in today if line.startswith("> ")] == recorded(release / "cells.txt")


@pytest.mark.variants("fa3eebf8", "1aec0384")
@pytest.mark.slow
@runs_stored_functions
@pytest.mark.parametrize(
    "release", [FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH], ids=lambda folder: folder.name
)
def test_released_held_variables_and_snapshots_are_loaded_and_resumed(release, tmp_path, directories):
    (tmp_path / "home").mkdir(mode=0o700)
    sqlite(release, tmp_path / "home")
    today = printed(tmp_path, "held.py")
    assert [line for line in today if line.startswith("> ")] == recorded(release / "held.txt")


@pytest.mark.slow
@runs_stored_functions
@pytest.mark.parametrize("release", [EIGHTH, NINTH], ids=lambda folder: folder.name)
def test_released_owners_versions_of_files_and_snapshots_of_calls_are_used(release, tmp_path):
    today = printed(tmp_path, "members.py", release)
    assert [line for line in today if line.startswith("> ")] == recorded(release / "members.txt")


def test_lists_of_names_may_only_grow():
    released = ["names: ['a', 'c']", "map: [1]"]
    assert without_additions(["names: ['a', 'b', 'c']", "map: [1]"], released) == released
    assert without_additions(["names: ['a', 'b']", "map: [1]"], released) != released
    assert without_additions(["names: ['a', 'c']", "map: [1, 2]"], released) != released
