"""Shared test set-up: temporary home directories for lakeshore and Jupyter, test order, and Hypothesis.

No test may read or write the user's ~/.lakeshore or Jupyter configuration. The environment is changed when
this file is imported, so this also holds for code at the top level of a test module.
"""

from __future__ import annotations

import gc
import itertools
import logging
import os
import random
import re
import shutil
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import hypothesis
import pytest
import suites
from released.test_pickled_names import LOOKED_UP, PICKLED, pairs
from support import long_form, outcomes
from support.chromium import chromium

from lakeshore.analysis import modules
from lakeshore.cells import generators

_HOME = Path(tempfile.mkdtemp(prefix="lakeshore-tests-"))
_FOLDERS = {
    "LAKESHORE_HOME": "lakeshore",
    "JUPYTER_CONFIG_DIR": "config",
    "JUPYTER_DATA_DIR": "data",
    "JUPYTER_RUNTIME_DIR": "runtime",
    "JUPYTERLAB_SETTINGS_DIR": "settings",
    "JUPYTERLAB_WORKSPACES_DIR": "workspaces",
    "IPYTHONDIR": "ipython",
    "MPLCONFIGDIR": "matplotlib",
}
_ENVIRONMENT = {
    "JUPYTER_PLATFORM_DIRS": "1",
    "LAKESHORE_SSH": "false",  # no test may reach a real host
    "OMP_WAIT_POLICY": "PASSIVE",  # idle threads of numerical libraries would spin on the other tests' cores
    "OPENBLAS_THREAD_TIMEOUT": "4",
    "PYDEVD_DISABLE_FILE_VALIDATION": "1",
}
_UNIT_TESTS = ("tests/unit/", "tests/conformance/", "tests/released/", "tests/repository/")
"""Tests in these directories are quick unless they are marked as slow. Others need the marker ``quick``."""
_QUICK_TUTORIAL = "notebooks/00_start.ipynb"
_TOGETHER = {
    "JupyterLab and Chromium": ("tests/browser/",),
    "a lab machine with kernels": ("tests/kernel/test_far",),
    "a lab machine": tuple(f"tests/integration/connect/test_{name}" for name in ("agent", "files", "recent")),
}
"""The files that run in the same process, by the expensive fixture that they share."""
_LONGEST = (
    "tests/browser/",
    "tests/differential/",
    "tests/integration/connect/",
    "tests/kernel/",
    "tests/libraries/",
    "tests/notebook/test_connect.py",
    "tests/notebook/test_run",
    "tests/released/test_program.py",
    "tests/released/test_upgrade.py",
    "notebooks/",
)
"""These files start first, so that their waits overlap other tests and no process works alone at the end."""
_MANY_MODULES = 50
_TESTS_PER_FOLDER = 50
_CPU_SECONDS = pytest.StashKey[float]()

for _name in [name for name in os.environ if name.startswith("LAKESHORE_")]:
    del os.environ[_name]
for _name, _folder in _FOLDERS.items():
    (_HOME / _folder).mkdir(mode=0o700)
    os.environ[_name] = str(_HOME / _folder)
os.environ.update(_ENVIRONMENT)
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:  # as a shell has it for what runs in its background
    signal.signal(signal.SIGINT, signal.default_int_handler)
if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:  # as under nohup
    signal.signal(signal.SIGHUP, lambda *_: None)  # unlike SIG_IGN, a handler is not passed on to programs

# Property tests draw the same examples in every run, and new ones in the long form. They have no speed limit.
hypothesis.settings.register_profile(
    "lakeshore",
    derandomize=not long_form.LONG,
    database=None,
    deadline=None,
    print_blob=True,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("lakeshore")


def pytest_configure(config: pytest.Config) -> None:
    """Record the outcomes for CI's table. The tests' own calls of pytest must not replace the record."""
    if path := os.environ.pop("TEST_OUTCOMES", None):
        config.pluginmanager.register(outcomes.Recorder(Path(path)))


# This checkout is an editable package, whose functions would be sent as parcels. Those of test files are to
# be plain calls, like the functions that every worker has.
modules._STANDARD_OR_OURS |= {"tests"}


def pytest_unconfigure() -> None:
    """Remove the session's home."""
    shutil.rmtree(_HOME, ignore_errors=True)


@pytest.fixture(scope="session")
def absent_port() -> Iterator[int]:
    """A port of this machine that the tests hold, and on which nothing listens."""
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        yield holder.getsockname()[1]


@pytest.fixture
def absent_url(absent_port: int) -> str:
    """The URL of `absent_port`."""
    return f"http://127.0.0.1:{absent_port}"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", choices=suites.NAMES, help="run only the files of this suite")
    parser.addoption("--without-suite", choices=suites.NAMES, help="leave out the files of this suite")
    parser.addoption("--only", type=Path, help="run only the tests and files whose ids this file lists")
    parser.addoption("--without", type=Path, help="leave out the tests whose ids this file lists")
    parser.addoption("--long-only", action="store_true", help="with LONG_TESTS=1, skip unchanged tests")


def _is_in_suite(path: str, config: pytest.Config) -> bool:
    suite, other = config.getoption("suite"), config.getoption("without_suite")
    if other is not None and suites.includes(other, path):
        return False
    return suite is None or suites.includes(suite, path)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip the import of files that have no selected test. Every process would repeat it."""
    if not collection_path.match("test_*.py"):
        return None
    path = collection_path.relative_to(config.rootpath).as_posix()
    if not _is_in_suite(path, config):
        return True
    if config.getoption("markexpr") != "quick" or path.startswith(_UNIT_TESTS):
        return None
    return None if "mark.quick" in collection_path.read_text("utf-8") else True


def _path(item: pytest.Item) -> str:
    """Return the path of a test's file, relative to the repository."""
    return item.nodeid.partition("::")[0]


def _is_quick(item: pytest.Item) -> bool:
    if _path(item) == _QUICK_TUTORIAL:
        return True
    is_excluded = item.get_closest_marker("slow") or item.get_closest_marker("timing")
    return _path(item).startswith(_UNIT_TESTS) and not is_excluded


def _place(item: pytest.Item) -> int:
    """Return the sort key of a test."""
    path = _path(item)
    if path.startswith(("tests/unit/notebook/", "tests/unit/operations/")):
        return 2  # the shell of these tests makes the process look like a kernel to whatever comes after
    return 0 if path.startswith(_LONGEST) else 1


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Extend ``--dist loadfile``, so that files which share an expensive fixture go to the same process."""
    from xdist.scheduler import LoadFileScheduling

    class Scheduling(LoadFileScheduling):
        def _split_scope(self, nodeid: str) -> str:
            for fixture, files in _TOGETHER.items():
                if nodeid.startswith(files):
                    return fixture
            return super()._split_scope(nodeid)

    return Scheduling(config, log) if config.getoption("dist") == "loadfile" else None


@pytest.hookimpl(tryfirst=True)  # before `-m` selects tests by their markers
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Order the tests, mark the quick ones, and skip the long ones and those that lack a browser."""
    items[:] = [item for item in items if _is_in_suite(_path(item), config)]
    if not long_form.LONG:
        long_form.skip_long_tests(items, config.args)
    elif config.getoption("long_only"):
        long_form.skip_unchanged_tests(items)
    if listing := config.getoption("only"):
        listed = set(listing.read_text("utf-8").splitlines())
        items[:] = [item for item in items if item.nodeid in listed or _path(item) in listed]
    if listing := config.getoption("without"):
        listed = set(listing.read_text("utf-8").splitlines())
        items[:] = [item for item in items if item.nodeid not in listed]
    items.sort(key=_place)
    for item in filter(_is_quick, items):
        item.add_marker(pytest.mark.quick)
    if long_form.LONG:  # long forms end by themselves, after up to an hour
        for item in items:
            item.add_marker(pytest.mark.timeout(3600))
    if chromium() is not None:
        return
    skip = pytest.mark.skip(reason="no Chromium: install it, or set CHROMIUM to its path")
    for item in items:
        if item.get_closest_marker("browser"):
            item.add_marker(skip)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, Any]:
    """Add this process's CPU time since its last report, for CI's table. pytest-xdist passes it on."""
    report = yield
    now = time.process_time()
    report.cpu_seconds = now - item.config.stash.get(_CPU_SECONDS, now)
    item.config.stash[_CPU_SECONDS] = now
    return report


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Pause the garbage collector, which would rescan the syntax trees and libraries of the tests."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.fixture(scope="module", autouse=True)
def _old_objects_frozen() -> None:
    """Exclude the tests, and the libraries that earlier files have imported, from garbage collection."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _new_libraries_frozen() -> Iterator[None]:
    """Do the same after a test that has imported a large library."""
    n_before = len(sys.modules)
    yield
    if len(sys.modules) > n_before + _MANY_MODULES:
        gc.collect()
        gc.freeze()


def pytest_runtest_setup() -> None:
    """Remove Hypothesis's garbage collector callback, which would swallow a cancellation or an interrupt.

    The callback only measures time for deadlines, which are disabled.
    """
    gc.callbacks[:] = [
        each for each in gc.callbacks if not getattr(each, "__module__", "").startswith("hypothesis")
    ]


def _open_planes() -> set[Any]:
    forks = sys.modules.get("lakeshore.planes.sqlite.locking")
    return set(forks._planes) if forks is not None else set()


@pytest.fixture(autouse=True)
def _planes_closed() -> Iterator[None]:
    """Close the SQLite planes that a test left open, or thousands would wait for the last collection."""
    before = _open_planes()
    yield
    default = sys.modules.get("lakeshore.planes.default")
    for plane in _open_planes() - before:
        if default is not None and default._default is plane:
            default.set_default_plane(None)
        plane.close()


@pytest.fixture(autouse=True)
def _no_seeds() -> None:
    """Forget the seeds of earlier tests, since a call that may depend on a seed is sent as a parcel."""
    random.seed()
    numpy = sys.modules.get("numpy.random")
    if numpy is not None and generators.shows_seed("numpy.random"):
        numpy.set_bit_generator(numpy.MT19937())
    if "torch" in sys.modules and generators.shows_seed("torch"):
        sys.modules["torch"].manual_seed(random.getrandbits(62) | 1 << 62)


@pytest.fixture(autouse=True)
def _no_handlers_of_libraries() -> Iterator[None]:
    """Hide the stream handlers that libraries such as PyTorch add on import, since they travel with a job."""
    with pytest.MonkeyPatch.context() as patch:
        for logger in list(logging.root.manager.loggerDict.values()):
            handlers = getattr(logger, "handlers", ())
            others = [each for each in handlers if type(each) is not logging.StreamHandler]
            if len(others) < len(handlers):
                patch.setattr(logger, "handlers", others)
        yield


@pytest.fixture(scope="session")
def _unlisted_names() -> Iterator[set[tuple[str, str]]]:
    """Collect the names of our own that pickles contain, unless they are pinned. All errors are public."""
    from lakeshore.functions.pickler import Unpickler

    listed = {*pairs(PICKLED), *pairs(LOOKED_UP)}
    unlisted = set()
    find_class = Unpickler.find_class

    def recording(self: Any, module: str, name: str) -> Any:
        if module.startswith("lakeshore.") and module != "lakeshore.errors" and (module, name) not in listed:
            unlisted.add((module, name))
        return find_class(self, module, name)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Unpickler, "find_class", recording)
        yield unlisted


@pytest.fixture(autouse=True)
def _pickled_names_are_listed(_unlisted_names: set[tuple[str, str]]) -> Iterator[None]:
    _unlisted_names.clear()
    yield
    assert not _unlisted_names, f"add {_unlisted_names} to tests/released/test_pickled_names.py"


@pytest.fixture(scope="session")
def _test_places(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, int]]:
    """A parent directory and a number within it, for each test in turn."""
    parents = (tmp_path_factory.mktemp("t") for _ in itertools.count())
    return ((parent, number) for parent in parents for number in range(_TESTS_PER_FOLDER))


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest, _test_places: Iterator[tuple[Path, int]]) -> Path:
    """Like pytest's fixture, but with few neighbors.

    pytest lists all neighbors to choose a name, and each job of a sweep creates a link to each of them.
    """
    parent, number = next(_test_places)
    name = re.sub(r"\W", "_", request.node.name)[:26]  # the paths of sockets must stay short
    folder = parent / f"{name}{number:02}"
    folder.mkdir(mode=0o700)
    return folder


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Give this test alone an empty LAKESHORE_HOME."""
    folder = tmp_path / "home"
    folder.mkdir(mode=0o700)
    monkeypatch.setenv("LAKESHORE_HOME", str(folder))
    yield folder
