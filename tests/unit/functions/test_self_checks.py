"""A self-check passes on this Python. One that fails costs only its feature, and never the process."""

import importlib
import io
import itertools
import os
import pickle
import signal
import sys
import threading

import pytest

from lakeshore.cells.bulks import columns, slices
from lakeshore.cells.pickling import passes, set_order, stack
from lakeshore.cells.resume.iterators import frames
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.functions import iterators, pickler, self_checks
from lakeshore.functions.self_checks import SelfCheck
from lakeshore.tracking import accesses

TRIALS = """
import ctypes, os, time

def good():
    with open(os.path.join(os.path.dirname(__file__), "runs"), "a") as file:
        file.write("x")

def crashing():
    ctypes.string_at(8, 8)

def wrong():
    raise ValueError("another layout")

def leaving():
    os._exit(0)

def hanging():
    time.sleep(600)
"""


@pytest.fixture
def trials(tmp_path, home, monkeypatch):
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "own_trials.py").write_text(TRIALS)
    monkeypatch.syspath_prepend(tmp_path / "code")
    yield importlib.import_module("own_trials")
    del sys.modules["own_trials"]


@pytest.fixture
def fallbacks(monkeypatch):
    return lambda is_on=True: monkeypatch.setenv("LAKESHORE_NO_INTERNALS", str(int(is_on)))


@pytest.mark.parametrize("module", [columns, frames, iterators, set_order, stack])
def test_each_check_passes_where_it_is_needed(module, home):
    is_needed = module is not stack or sys.version_info < (3, 12)
    assert SelfCheck("work", module.CHECK.trial).passes() == is_needed
    assert self_checks.counts_references()


@pytest.mark.parametrize("name", ["crashing", "wrong", "leaving"])
def test_a_failed_check_stops_only_its_feature(trials, name, monkeypatch, caplog):
    monkeypatch.setattr(frames, "CHECK", SelfCheck(f"save {name} things", getattr(trials, name)))
    with pytest.raises(Obstacle, match="self-check"):
        frames.reduce_generator((n for n in range(2)), globals())
    assert f"save {name} things" in caplog.text
    assert list(pickle.loads(pickler.dumps(itertools.pairwise("ab")))) == [("a", "b")]


def test_a_success_is_remembered_until_the_code_changes(trials, tmp_path):
    for _ in range(2):
        assert SelfCheck("work", trials.good).passes()
    assert (tmp_path / "code" / "runs").read_text() == "x"
    assert not SelfCheck("work", trials.wrong).passes()
    (tmp_path / "code" / "own_trials.py").write_text(TRIALS + "good = crashing")
    assert not SelfCheck("work", trials.good).passes()


def test_a_check_needs_no_home_and_no_exit_status(trials, home):
    home.rmdir()
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        assert SelfCheck("work", trials.good).passes()
        assert not SelfCheck("work", trials.crashing).passes()
    finally:
        signal.signal(signal.SIGCHLD, before)
    assert not home.exists()


def test_a_check_that_cannot_start_or_does_not_end_fails(trials, monkeypatch, tmp_path):
    monkeypatch.setattr(self_checks, "_TIMEOUT_SECONDS", 0.1)
    assert not SelfCheck("work", trials.hanging).passes()
    for executable in (str(tmp_path / "removed"), "", None):
        monkeypatch.setattr(sys, "executable", executable)
        assert not SelfCheck("work", trials.good).passes()


def test_an_interrupt_is_not_a_failure(trials, tmp_path):
    started = tmp_path / "code" / "runs"
    os.mkfifo(started)
    (tmp_path / "code" / "own_trials.py").write_text(TRIALS + "hanging = lambda: (good(), time.sleep(600))")
    check = SelfCheck("work", trials.hanging)

    def interrupt():
        started.read_text()
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    thread = threading.Thread(target=interrupt)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        thread.start()
        with pytest.raises(KeyboardInterrupt):
            check.passes()
    finally:
        thread.join()
        signal.signal(signal.SIGINT, before)
    (tmp_path / "code" / "own_trials.py").write_text("def hanging(): pass")
    assert check.passes()


def test_a_check_is_not_recorded_as_the_users_activity(trials):
    events = []
    with accesses.watching_events(lambda event, _: events.append(event)):
        assert SelfCheck("work", trials.good).passes()
    assert events == []


def test_without_its_feature_an_iterator_is_refused(fallbacks):
    saved = frames.reduce_generator((n for n in range(2)), globals())
    pairs = pickler.dumps(itertools.pairwise("ab"))
    fallbacks()
    with pytest.raises(CannotResume, match="LAKESHORE_NO_INTERNALS"):
        saved.function(*saved.arguments)
    with pytest.raises(TypeError, match="LAKESHORE_NO_INTERNALS"):
        pickler.dumps(itertools.pairwise("ab"))
    assert list(pickle.loads(pairs)) == [("a", "b")]


@pytest.mark.parametrize(("to_save", "to_load"), list(itertools.product([False, True], repeat=2)))
def test_a_set_keeps_its_order_or_is_reported(fallbacks, to_save, to_load):
    remaining = set(range(0, 800, 8))
    remaining -= set(range(0, 760, 8))
    file = io.BytesIO()
    fallbacks(to_save)
    dumper = pickle.Pickler(file)
    dumper.dump(remaining)
    set_order.append(dumper, [remaining])
    file.seek(0)
    fallbacks(to_load)
    loader = pickle.Unpickler(file)
    with passes.one_pass():
        loaded = loader.load()
        set_order.restore(loader, file)
        assert set_order.has_reordered(object()) == (to_save or to_load)
    assert loaded == remaining
    assert (list(loaded) == list(remaining)) != (to_save or to_load)


def test_the_fallbacks_for_speed_give_the_same_results(fallbacks):
    rows = [[n] for n in range(3000)]
    assert slices.read(rows, {}, bool) is not None
    fallbacks()
    assert slices.read(rows, {}, bool) is None
    assert columns.ids_of(rows) == list(map(id, rows))


def test_the_fallback_keeps_a_deep_value_from_overflowing_the_stack(fallbacks):
    nested = []
    for _ in range(200_000):
        nested = [nested]
    fallbacks()
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(10**6)
    try:
        with pytest.raises(RecursionError), stack.safe_depth():
            pickle.dumps(nested)
        assert sys.getrecursionlimit() == 10**6
    finally:
        sys.setrecursionlimit(before)
