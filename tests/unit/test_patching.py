"""A patch never stops a worker, a job or an import, whatever another library has done to its objects."""

import copy
import importlib
import importlib.util
import io
import logging
import sys
import threading
import types

import pytest
from support.job_logs import joined

from lakeshore import Dispatch, SyncQueue, run, thunk
from lakeshore.base import patching
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.imports import patched
from lakeshore.base.patching import Patches
from lakeshore.worker import patches
from lakeshore.worker.patches import install

OF_LIBRARIES = [name for package in registry.packages() for name in install.IN_FUNCTIONS.modules(package)]
PATCHED_MODULES = [*install._FOR_ALL_JOBS, *OF_LIBRARIES, "IPython.display"]


class Hostile:
    """Raises at every use, like a proxy without a target or a lazy module whose import fails."""

    def __getattribute__(self, name):
        raise RuntimeError(f"no {name}")

    def __setattr__(self, name, value):
        raise RuntimeError(f"no {name}")

    def __eq__(self, other):
        raise RuntimeError("no comparison")


@pytest.fixture(autouse=True)
def _nothing_reported_yet(monkeypatch):
    monkeypatch.setattr(patching, "_reported", set())


@pytest.fixture
def q():
    with Dispatch(":memory:") as plane:
        yield SyncQueue("q", dispatch=plane)


def printed_by(q, function):
    """Run a function on a thread worker, and return the job's log."""
    with q.worker(retries=0):
        job = q.submit(thunk(function))
        q.result(job, timeout=60)
    return joined(q.logs(job))


def greet():
    print("hello")


def wrapped(found):
    return lambda: found()


def test_a_thread_worker_runs_beside_dill(q, monkeypatch):
    dill = pytest.importorskip("dill")
    monkeypatch.setattr(dill.logger.logger, "handlers", [dill.logger.stderr_handler])
    assert "hello" in str(printed_by(q, greet))


class Following(logging.StreamHandler):
    def __init__(self):
        logging.Handler.__init__(self)

    stream = property(lambda self: sys.stderr)


class Ignoring(Following):
    stream = property(lambda self: sys.stderr, lambda self, value: None)


class Unfinished(Following):
    stream = property(lambda self: 1 / 0)


class Forwarding(logging.StreamHandler):
    stream = property(lambda self: self.target, lambda self, value: setattr(self, "target", value))


@pytest.mark.parametrize("kind", [logging.StreamHandler, Following, Ignoring, Forwarding])
def test_logging_reaches_the_job_through_any_handler(q, kind, monkeypatch):
    logger = logging.getLogger("a.library")
    handler = kind()
    monkeypatch.setattr(logger, "handlers", [handler])
    monkeypatch.setattr(logging.getLogger("another"), "handlers", [Unfinished()])
    assert "careful" in str(printed_by(q, lambda: logging.getLogger("a.library").warning("careful")))
    assert handler.stream is sys.stderr


def test_a_file_handler_keeps_its_file_in_a_process_without_streams(tmp_path, monkeypatch):
    handler = logging.FileHandler(tmp_path / "log", delay=True)
    monkeypatch.setattr(logging.getLogger("a.library"), "handlers", [handler])
    monkeypatch.setattr(sys, "stderr", None)
    with patches.Installed():
        assert handler.stream is None


def test_a_stream_needs_only_write(q, monkeypatch):
    texts = []
    stream = types.SimpleNamespace(write=texts.append)
    monkeypatch.setattr(sys, "stdout", stream)
    with patches.Installed():
        print("outside", end="", flush=True)
        assert not sys.stdout.isatty()
    assert "hello" in str(printed_by(q, greet))
    assert ("".join(texts), sys.stdout) == ("outside", stream)


def test_the_replaced_stream_can_be_copied(monkeypatch):
    monkeypatch.setattr(sys, "stdout", io.StringIO())
    with patches.Installed():
        assert copy.copy(sys.stdout).original is sys.stdout.original


@pytest.mark.parametrize("make", [Hostile, lambda: None, lambda: types.ModuleType("stub")])
def test_a_worker_runs_whatever_stands_in_for_a_patched_module(q, make, monkeypatch):
    for name in PATCHED_MODULES:
        if (package := registry.package_of(name)) not in sys.modules:
            monkeypatch.setitem(sys.modules, package, make())
        monkeypatch.setitem(sys.modules, name, make())
    assert "hello" in str(printed_by(q, greet))


def import_lightgbm():
    print(importlib.import_module("lightgbm.basic").__name__)


def test_a_library_of_another_shape_can_be_imported_in_a_job(q, tmp_path, monkeypatch, caplog):
    (tmp_path / "lightgbm").mkdir()
    (tmp_path / "lightgbm" / "__init__.py").touch()
    (tmp_path / "lightgbm" / "basic.py").write_text("def __getattr__(name):\n    raise KeyError(name)\n")
    monkeypatch.syspath_prepend(tmp_path)
    try:
        assert "basic" in str(printed_by(q, import_lightgbm))
    finally:
        sys.modules.pop("lightgbm.basic", None)
        sys.modules.pop("lightgbm", None)
    assert caplog.text.count("could not patch `eval_train`") == 1


def test_a_patch_without_its_private_name_is_skipped_with_a_note(q, monkeypatch, caplog):
    monkeypatch.delattr(pytest.importorskip("matplotlib.pyplot"), "_get_backend_mod")
    assert "hello" in str(printed_by(q, greet))
    assert caplog.text.count("matplotlib.pyplot._get_backend_mod") == 1


def test_a_bar_that_cannot_be_read_does_not_fail_its_job(q, caplog):
    progress = pytest.importorskip("rich.progress")

    def job():
        class Bar(progress.Progress):
            disable = property(lambda self: 1 / 0, lambda self, value: None)

        bar = Bar()
        task = progress.TaskID(0)
        bar._tasks[task] = progress.Task(task, "work", 2, 0, bar.get_time)
        bar.advance(task)
        bar.advance(task)
        print(bar.tasks[0].completed)

    assert "2" in str(printed_by(q, job))
    assert caplog.text.count("could not record the progress bars of rich") == 1


def test_a_thread_that_rejects_assignments_gets_the_context(q):
    def job():
        class Sealed(threading.Thread):
            def __setattr__(self, name, value):
                if not name.startswith("_"):
                    raise AttributeError(name)
                super().__setattr__(name, value)

        thread = Sealed(target=lambda: print("attempt", run.attempt))
        thread.start()
        thread.join()

    assert "attempt 1" in str(printed_by(q, job))


def test_failed_patches_are_reported_once_and_the_others_are_restored(caplog):
    healthy = types.SimpleNamespace(good=greet, proxy=Hostile())
    proxy = healthy.proxy
    applied = Patches()
    applied.add(Hostile, "unreadable", wrapped)
    applied.add(lambda: 1 / 0, "ownerless", wrapped)
    applied.add(lambda: int, "bit_length", wrapped)
    applied.add(lambda: healthy, "good", wrapped)
    applied.add(lambda: healthy, "proxy", wrapped)
    applied.renew()
    assert healthy.good is not greet and healthy.proxy is not proxy
    applied.restore()
    assert healthy.good is greet and healthy.proxy is proxy
    assert [record.args[0] for record in caplog.records] == [
        "patch `unreadable`",
        "patch `ownerless`",
        "patch `bit_length`",
    ]


class Asking:
    """A finder that asks all finders, as the import hooks of tracing libraries do."""

    is_asking = False

    def find_spec(self, name, path, target=None):
        if name != "shore" or self.is_asking:
            return None
        self.is_asking = True
        return importlib.util.find_spec(name)


@pytest.mark.filterwarnings("ignore::ImportWarning")
def test_import_hooks_work_beside_each_other(tmp_path, monkeypatch):
    (tmp_path / "shore.py").write_text("__name__ = 'renamed'")
    monkeypatch.syspath_prepend(tmp_path)
    old = types.SimpleNamespace(find_module=lambda *_: None)
    monkeypatch.setattr(sys, "meta_path", [old, Asking(), *sys.meta_path])
    seen = []
    try:
        with patched({"shore": lambda *_: seen.append("a")}), patched({"shore": lambda *_: seen.append("b")}):
            assert importlib.import_module("shore").__name__ == "renamed"
    finally:
        sys.modules.pop("shore", None)
    assert set(seen) == {"a", "b"}


def test_a_patch_on_top_wraps_that_of_another_set_once():
    def original():
        return "original"

    def prefixed(prefix):
        return lambda inner: lambda: f"{prefix} {inner()}"

    owner = types.SimpleNamespace(call=original)
    lower = Patches()
    upper = Patches()
    lower.add(lambda: owner, "call", prefixed("lower"))
    upper.add(lambda: owner, "call", prefixed("upper"), on_top=True)
    upper.renew()
    assert owner.call() == "upper lower original"
    upper.restore()
    lower.restore()
    assert owner.call is original
