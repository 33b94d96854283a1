"""Common mistakes of new users and the messages that explain them: imports, syntax, sizes, interrupts."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lakeshore.errors import Detached
from lakeshore.notebook import job_refs
from tests.unit.notebook.conftest import Notebook


@pytest.fixture
def own(nb: Notebook, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A module next to the notebook that no other test imports."""
    (tmp_path / "beside.py").write_text("def old(n):\n    return n + 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    sys.modules.pop("beside", None)


def test_importing_a_local_module_in_a_job_needs_no_hint(nb: Notebook, own: Path) -> None:
    said = nb.run("%%lakeshore submit gpu --text\nimport beside\nx = beside.old(3) + 0").out
    (own / "beside.py").unlink()
    assert "imports" not in said
    assert nb.result(nb.names["_lakeshore"]) == 4


def test_importing_a_missing_name_is_rejected(nb: Notebook, own: Path) -> None:
    nb("import beside")
    said = nb.refused("%%lakeshore submit gpu -q\nfrom beside import new\nnew(3)")
    assert all(term in said for term in ("line 2", "'new'", "'beside'"))
    assert "importlib.reload(beside)" in said
    nb("%%lakeshore submit gpu -q\nfrom beside import old\nold(3)")
    assert nb.result(nb.names["_lakeshore"]) == 4
    nb("%%lakeshore submit gpu -q\nfrom xml import dom\ndom(3)")  # a submodule that is not loaded


@pytest.mark.parametrize(
    ("body", "shown"),
    [
        ("x = 1\nreturn 5", ["line 3", "    return 5", "SyntaxError: 'return' outside function"]),
        ("y = (3 +", ["line 2", "    y = (3 +", "        ^", "SyntaxError: '(' was never closed"]),
    ],
)
def test_a_syntax_error_is_shown_without_frames(nb: Notebook, body: str, shown: list[str]) -> None:
    cell = nb.run(f"%%lakeshore submit gpu -q\n{body}")
    lines = [line for line in (cell.out + cell.err).rstrip().split("\n") if line.strip(" ^") or "(" in body]
    assert lines[0].startswith("  Cell In[") and lines[0].endswith(f"], {shown[0]}")
    assert lines[1:] == shown[1:]
    assert "NameError" in nb.run("nothing_of_this_name").out
    assert "SyntaxError" in nb.run("exec('1 +* 2')").out, "other syntax errors are unaffected"


def test_a_submit_that_does_not_parse_names_the_help_that_works(nb: Notebook) -> None:
    assert "(%lakeshore help submit " in nb.refused("%%lakeshore submit gpu --nope\n1")
    assert "(-h " in nb.refused("%lakeshore ls --nope")


def test_prune_requires_a_unit_and_has_a_dry_run(nb: Notebook) -> None:
    nb("%%lakeshore submit gpu -q\n1 + 1")
    nb.drain()
    said = nb.refused("%lakeshore prune --older-than 30")
    assert "'30'" in said and "30d" in said
    tried = nb("%lakeshore prune --older-than 0s --dry-run")
    assert tried == 1 and "would" in repr(tried).lower() and "1 job" in repr(tried)
    assert nb("%lakeshore prune --older-than 30d --dry-run") == 0
    assert nb("%lakeshore prune --older-than 0s --state failed --dry-run") == 0
    assert nb("%lakeshore prune --older-than 0s") == 1


def test_too_large_a_capture_names_the_flag(nb: Notebook) -> None:
    nb("big = bytes(2_000_000)")
    said = nb.refused("%%lakeshore submit gpu -q --max-size 1M\nx = len(big)")
    assert "1.0 MiB" in said and "--max-size 3M" in said


def test_an_interrupt_says_that_a_job_is_queued(nb: Notebook) -> None:
    nb("%%lakeshore submit gpu -q\n1 + 1")
    id = nb.names["_lakeshore"]
    with pytest.raises(Detached) as let_go, job_refs.interruptible(nb.plane, [id]):
        raise KeyboardInterrupt
    queued = str(let_go.value)
    assert queued.startswith("detached: ") and f"%lakeshore cancel {id[-8:]}" in queued and "worker" in queued
    assert nb.plane.claim("gpu", "w") is not None
    with pytest.raises(Detached) as running, job_refs.interruptible(nb.plane, [id]):
        raise KeyboardInterrupt
    assert str(running.value) == str(Detached.of(id[-8:])) != queued


def test_doctor_quotes_a_queue(nb: Notebook) -> None:
    nb("%%lakeshore submit 'bad queue!' -q\n1 + 1")
    assert any("%lakeshore worker start 'bad queue!'" in str(row["fix"]) for row in nb("%lakeshore doctor"))


def test_a_traceback_of_a_whole_cell_begins_in_the_cell(nb: Notebook) -> None:
    nb("%%lakeshore submit gpu -q\nx = 1\nx / 0")
    nb.drain()
    trace = str(nb("%lakeshore show _lakeshore")["traceback"])
    assert "line 3" in trace and "line 1" not in trace and "%%lakeshore" not in trace


@pytest.mark.filterwarnings("always::lakeshore.functions.capture.UndefinedNameWarning")
def test_a_forgotten_import_is_said_with_its_cell(nb: Notebook) -> None:
    said = nb.run("%%lakeshore submit gpu -q\ndef plot(n):\n    return scipy.stats.norm(n)\nplot(3)").out
    assert said.startswith("lakeshore: cell 1, line 3: `return scipy.stats.norm(n)`") and "'scipy'" in said
