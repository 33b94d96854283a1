"""What a notebook sets up in libraries reaches its jobs and returns from them, or a note names it."""

import contextlib

import pytest
from support.cells import HAS_HOOK, RUN
from support.projects import project
from support.resuming import ALWAYS, CRASH, RETRIED, times_run
from support.submitting import Submitter

pytestmark = pytest.mark.slow

LIBRARY = """
LEVEL = 0
LIMIT = 0
DEPTH = 0
api_key = None
_state = {"mode": "plain"}

def set_mode(mode):
    _state["mode"] = mode

choose = forget = set_mode

def mode():
    return _state["mode"]

def init():
    with open("started", "a") as file:
        file.write("x")
"""
NOTE = "could not be copied"


def test_set_up_is_copied_or_named_and_never_done_twice(tmp_path):
    packages = tmp_path / "site-packages"
    packages.mkdir()
    (packages / "library.py").write_text(LIBRARY)
    with project(tmp_path) as start:
        k = start(PYTHONPATH=str(packages))
        k.ok("import csv, library\nlibrary.LEVEL = 1\nlibrary.set_mode('dark')\ncsv.field_size_limit(999)")
        state = "library.LEVEL, library.mode(), csv.field_size_limit()"
        seen = k.run(RUN + state)
        assert seen.value == "(1, 'dark', 999)"
        assert NOTE not in seen.text
        k.ok(RUN + "library.LEVEL = 2\nlibrary.set_mode('light')")
        assert k.ok(state) == "(2, 'light', 999)"

        k.ok("def allow():\n    library.LIMIT = 7\nsteps = [allow]", "for step in steps:\n    step()")
        assert k.ok(RUN + "library.LIMIT") == "7"
        k.ok("steps = [0] * 50_000 + [lambda: setattr(library, 'DEPTH', 8)]", RUN + "steps[-1]()")
        assert k.ok("library.DEPTH") == "8"

        k.ok("library.init()\nlibrary.api_key = 'secret'")
        assert NOTE not in k.run(RUN + "csv.field_size_limit()").text
        seen = k.run(RUN + "library.api_key is None")
        assert seen.value == "True"
        assert "`library.init`" in seen.text
        assert "`library.api_key`" in seen.text
        assert (k.folder / "started").read_text() == "x"


EFFECTS = {
    "open": ("", "open('count', 'a').write('x')"),
    "pathlib": ("import pathlib", "pathlib.Path('count').open('a').write('x')"),
    "imported": ("from os import system", "system('printf x >> count')"),
    "subprocess": ("import subprocess", "subprocess.run('printf x >> count', shell=True)"),
}
"""The imports of a module, and a line that adds a character to a file."""


@pytest.fixture(scope="module")
def nb(tmp_path_factory):
    root = tmp_path_factory.mktemp("effects")
    with contextlib.closing(Submitter(root, "process")) as submitter:
        submitter.ok("%lakeshore worker start other")  # its patches are in the names that a module imports
        yield submitter
        assert submitter.kernel.value(HAS_HOOK) is False


@pytest.mark.variants("installed-imported", "editable-imported", "installed-pathlib")
@pytest.mark.parametrize("effect", EFFECTS)
@pytest.mark.parametrize("kind", ["installed", "editable"])
def test_a_submitted_call_repeats_no_set_up_that_had_an_effect(nb, kind, effect):
    imports, line = EFFECTS[effect]
    name = f"with_{effect}"
    source = f"{imports}\ndef init():\n    {line}\ndef ready():\n    return True\n"
    if kind == "installed":
        (packages,) = nb.root.glob("env/lib/python*/site-packages")
        (packages / f"{name}.py").write_text(source)
        nb.enter({}, f"import {name} as library")
    else:
        nb.enter({f"lab/{name}.py": source}, f"from lab import {name} as library")
    nb.ok("library.init()", "def work():\n    return library.ready()")
    assert nb.call("work()") is True
    assert (nb.folder / "count").read_text() == "x"


HIDDEN = """
import library
def darken():
    library.LEVEL = 3
    library.set_mode('dark')
    library.choose('dark')
def unused():
    library.forget('dark')
others = [unused]
steps = [0] * 50_000 + [darken, lambda: library.mode()]
"""


@pytest.fixture
def hiding(tmp_path):
    packages = tmp_path / "site-packages"
    packages.mkdir()
    (packages / "library.py").write_text(LIBRARY)
    with project(tmp_path) as start:
        k = start(PYTHONPATH=str(packages), **ALWAYS)
        k.ok(HIDDEN)
        yield k


@pytest.mark.long
def test_a_call_from_deep_within_a_variable_is_named(hiding):
    assert NOTE not in hiding.run(RUN + "len(steps), library.mode()").text
    hiding.ok("steps[-2]()")
    text = hiding.run(RUN + "steps[-1]()").text
    assert [f"`library.{name}`" in text for name in ("set_mode", "choose", "forget")] == [True, True, False]


@pytest.mark.long
def test_a_snapshot_has_the_set_up_from_deep_within_a_variable(hiding):
    loop = "for n in range(4):\n    if n == 0:\n        steps[-2]()\n    reached(n, 2)\nlevel = library.LEVEL"
    hiding.ok(CRASH)
    seen = hiding.run(RETRIED + loop)
    assert [times_run(hiding, n) for n in (0, 2)] == [1, 2]
    assert hiding.ok("level") == "3"
    assert "`library.set_mode`" in seen.text
