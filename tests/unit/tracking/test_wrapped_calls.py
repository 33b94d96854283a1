"""The wrappers report what the audit hook would report, and act like the functions that they replace."""

import builtins
import contextlib
import copy
import importlib
import inspect
import io
import os
import pickle
import shutil
import socket
import sqlite3
import subprocess
import sys
import threading
import traceback
from pathlib import Path

import pytest

from lakeshore.base.patching import Patches
from lakeshore.cells.clients import sqlite
from lakeshore.tracking import accesses, wrapped_calls
from lakeshore.tracking.reads import Reads


@pytest.fixture
def light(monkeypatch, tmp_path):
    """Let only the wrappers report. An earlier test may have installed the hook, which cannot be removed."""
    monkeypatch.chdir(tmp_path)
    accesses.install_hook()
    audit = accesses.audit
    heard = set(accesses._heard)
    accesses._heard.clear()
    monkeypatch.setattr(accesses, "_has_hook", False)
    monkeypatch.setattr(accesses, "audit", lambda event, arguments: audit(event, arguments, heard))
    try:
        with wrapped_calls.instead_of_hook():
            yield
        assert not accesses.has_hook()
    finally:
        accesses._heard.update(heard)


@contextlib.contextmanager
def effects():
    """Give the list of the events that this thread raises in the block."""
    seen = []
    thread = threading.get_ident()

    def note(event, arguments):
        if threading.get_ident() == thread:
            seen.append((event, arguments))

    with wrapped_calls.watching_effects(note):
        yield seen


def names_of(seen):
    return {event for event, _ in seen}


def connect_locally():
    with socket.create_server(("127.0.0.1", 0)) as server:
        socket.create_connection(server.getsockname()).close()


@pytest.mark.parametrize(
    ("action", "event"),
    [
        (lambda: Path("new").write_text("x"), "open"),
        (lambda: Path("new").touch(), "open"),
        (lambda: shutil.copyfile("old", "new"), "open"),
        (lambda: Path("old").replace("new"), "os.rename"),
        (lambda: Path("old").unlink(), "os.remove"),
        (lambda: Path("old").chmod(0o600), "os.chmod"),
        (lambda: os.truncate("old", 0), "os.truncate"),
        (lambda: os.makedirs("a/b"), "os.mkdir"),
        (lambda: os.system("exit"), "os.system"),
        (lambda: subprocess.run("exit", shell=True), "subprocess.Popen"),
        (lambda: sqlite3.connect("new").close(), "sqlite3.connect"),
        (connect_locally, "socket.connect"),
    ],
)
def test_an_effect_is_reported(light, action, event):
    Path("old").write_text("x")
    with effects() as seen:
        action()
    assert event in names_of(seen)


@pytest.mark.parametrize("mode", ["r", "rb", "r+", "w", "wb+", "a", "a+", "x"])
def test_a_mode_has_the_accesses_that_the_hook_reports(light, mode):
    def open_file():
        Path("file").unlink(missing_ok=True)
        if mode != "x":
            Path("file").touch()
        open(file=Path("file"), mode=mode).close()

    with effects() as seen:
        open_file()
    path, _, flags = seen[-1][1]
    with pytest.MonkeyPatch.context() as patch:
        seen = []
        accesses._heard.add("open")
        patch.setattr(accesses, "_has_hook", True)
        with accesses.watching_events(lambda _, arguments: seen.append(arguments), ("open",)):
            open_file()
    (expected,) = (each[2] for each in seen if each[1] is not None)
    assert (path, accesses.accesses_of(flags)) == ("file", accesses.accesses_of(expected))
    assert flags & os.O_TRUNC == expected & os.O_TRUNC


@pytest.fixture
def module_in(tmp_path, monkeypatch, request):
    """Return a function that imports some source from a directory."""
    name = f"aliases_{abs(hash(request.node.name))}"

    def module_in(folder, source):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / f"{name}.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path / folder)
        return importlib.import_module(name)

    yield module_in
    del sys.modules[name]


@pytest.mark.parametrize("folder", ["site-packages", "project"])
def test_the_names_that_a_module_has_imported_report_too(light, module_in, folder):
    with Patches() as patches:
        sqlite.patch(patches, sqlite3)
        module = module_in(folder, "from os import mkdir as make\nfrom sqlite3 import connect")
        before = module.make, module.connect
        with effects() as seen:
            module.make("new")
            module.connect(":memory:").close()
    assert {"os.mkdir", "sqlite3.connect"} <= names_of(seen)
    assert (module.make is before[0], module.connect is before[1]) == (True, True)


def test_a_connection_of_the_users_module_is_still_recorded(light, module_in):
    module = module_in("project", "import sqlite3\ndef init():\n    return sqlite3.connect(':memory:')")
    with Patches() as patches:
        sqlite.patch(patches, sqlite3)
        with effects(), contextlib.closing(module.init()) as db:
            assert type(db) is sqlite.Connection


def test_a_listener_does_not_hear_its_own_reads(light):
    Path("data").write_text("x")
    reads = Reads(lambda uses: None, ())
    with wrapped_calls.watching_settings(reads.note), effects() as seen:
        Path("data").read_text()
    assert [Path(arguments[0]).name for _, arguments in seen].count("data") == 1
    assert reads.first_stamp(str(Path("data").absolute())).digest


def test_the_variables_that_an_import_sets_are_told_from_the_notebooks(light, module_in, monkeypatch):
    for name in ("OF_IMPORT", "OF_NOTEBOOK"):
        monkeypatch.setenv(name, "0")
    reads = Reads(lambda uses: None, ())
    with wrapped_calls.watching_settings(reads.note):
        module_in("site-packages", "import os\nos.environ.update(OF_IMPORT='1', OF_NOTEBOOK='1')")
        os.environ["OF_NOTEBOOK"] = "2"
    assert reads.set_by_imports == {"OF_IMPORT"}


def test_a_wrapper_acts_like_its_original(light):
    originals = open, os.mkdir
    with effects():
        for wrapper, original in zip((open, os.mkdir), originals, strict=True):
            assert wrapper is not original
            assert (wrapper, hash(wrapper), repr(wrapper)) == (original, hash(original), repr(original))
            assert inspect.signature(wrapper) == inspect.signature(original)
            assert type("Holder", (), {"function": wrapper})().function is wrapper
            assert copy.deepcopy(wrapper) == original
        assert (os.mkdir in os.supports_dir_fd) == (originals[1] in os.supports_dir_fd)
        pickled = pickle.dumps([open, os.mkdir, *originals])
    assert b"lakeshore" not in pickled
    assert list(map(id, pickle.loads(pickled))) == list(map(id, originals)) * 2


@pytest.mark.parametrize(("name", "kind"), [("a=b", ValueError), (None, TypeError)])
def test_an_error_has_no_frame_of_the_wrapper(light, name, kind):
    assert not inspect.isbuiltin(os.putenv)
    with pytest.raises(kind) as raised:
        os.putenv(name, "")
    assert [frame.filename for frame in traceback.extract_tb(raised.tb)] == [__file__]


def test_the_originals_return_when_the_last_block_ends(light):
    def functions():
        found = builtins.open, io.open, os.open, os.replace, os.remove, sys.audit, socket.socket.connect
        return [*map(id, found), open.__module__]

    before = functions()
    seen = []
    first = wrapped_calls.watching_effects(lambda *_: None)
    first.__enter__()
    with wrapped_calls.watching_effects(lambda _, arguments: seen.append(arguments[0])):
        first.__exit__(None, None, None)
        with contextlib.suppress(KeyboardInterrupt), effects():
            raise KeyboardInterrupt
        Path("late").write_text("x")
    assert "late" in seen
    assert functions() == before


def test_another_patch_of_a_wrapper_is_kept(light, monkeypatch):
    monkeypatch.setattr(os, "replace", os.replace)
    with effects():
        os.replace = print
    assert os.replace is print
