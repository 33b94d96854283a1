"""Save `Study.optimize` between its trials.

A trial changes the study, the sampler and often the cell's variables, so this takes whole snapshots. With
`n_jobs`, some trial is always running, and the journal keeps the finished ones instead.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
import json
import sys
import time
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.facts import Needs
from lakeshore.base.locks import RLock
from lakeshore.base.patching import Patches, tolerating
from lakeshore.cells.resume.aspects import Session
from lakeshore.cells.resume.features import intercept
from lakeshore.cells.resume.files.set_aside import SetAside
from lakeshore.cells.resume.journal.aspect import SITES, current_session, open_series, saved_counts
from lakeshore.cells.resume.journal.series import Series
from lakeshore.cells.resume.loops.base import LOOPS, Loop
from lakeshore.cells.resume.pace import INTERVAL_SECONDS
from lakeshore.tracking import accesses

_OPTIMIZE: Final = "optuna.study._optimize"
_NEEDS: Final = Needs("keep the finished trials of a study", [f"{_OPTIMIZE}:_run_trial"], "3.0")
_TAG: Final = "optuna_trial"
_STORAGE: Final = "optuna.storages._rdb.storage"
_TO_REMOVE: Final = Needs("remove trials", [f"{_STORAGE}:_create_scoped_session", f"{_STORAGE}:models"])
_PARTS: Final = ("params", "values", "intermediate_values")
_SET_ASIDE: Final = ("number", "datetime_start", "user_attrs", *_PARTS)


class Trials(Loop):
    """A call of `optimize`, with its arguments by name."""

    def __init__(self, study: Any, arguments: dict[str, Any]) -> None:
        self._study = study
        self._arguments = arguments
        self._seconds = 0.0

    def run(self, offer: Callable[[], object]) -> None:
        """Run the remaining trials, in the remaining time."""
        __tracebackhide__ = True
        arguments = dict(self._arguments)
        session = current_session()
        if session is not None and not is_in_memory(self._study):
            with tolerating("find the trials of an earlier attempt"):
                self.n_done += settle_trials(session, self._study, arguments, is_restored=self.n_done > 0)
            arguments["func"] = functools.partial(self._remembered_trial, session)
        for name, used in (("n_trials", self.n_done), ("timeout", self._seconds)):
            if used and arguments.get(name) is not None:
                arguments[name] = max(arguments[name] - used, 0)
        if arguments.get("n_jobs", 1) == 1:
            last = functools.partial(self._after_trial, offer, time.monotonic() - self._seconds)
            arguments["callbacks"] = [*(arguments.get("callbacks") or ()), last]
            self._study.optimize(**arguments)
            return
        with _journaled(self._study, arguments["func"]), _asking_in_turn(self._study):
            self._study.optimize(**arguments)

    def _remembered_trial(self, session: Session, trial: Any) -> Any:
        __tracebackhide__ = True
        with tolerating("record a trial"):
            remember_trial(session, trial, self._arguments.get("n_trials"))
        return self._arguments["func"](trial)

    def _after_trial(self, offer: Callable[[], object], began: float, study: Any, trial: Any) -> None:
        self.n_done += 1
        self._seconds = time.monotonic() - began
        if not study._stop_flag:  # a resumed call would clear it
            offer()


def _trials_of(method: Any, /, *args: Any, **kwargs: Any) -> Trials | None:
    if method.__func__.__module__ != "optuna.study.study":  # an override would run twice
        return None
    try:
        return Trials(method.__self__, inspect.signature(method).bind(*args, **kwargs).arguments)
    except TypeError:  # the plain call raises it
        return None


@contextlib.contextmanager
def _asking_in_turn(study: Any) -> Iterator[None]:
    """Let one thread at a time start a trial. SQLite locks no rows, so two could take one requeued trial."""
    lock = RLock()

    def ask(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        with lock:
            return original(*args, **kwargs)

    with Patches() as patches:
        if not is_in_memory(study):
            intercept(patches, type(study), "ask", ask)
        yield


@contextlib.contextmanager
def _journaled(study: Any, objective: Any) -> Iterator[None]:
    """Keep the trials that threads run. Their parameters are random even with a seed, so any will do."""
    shared = objective, study.directions, len(study.get_trials(deepcopy=False))
    series = open_series("`Study.optimize`", shared, is_concurrent=True) if is_in_memory(study) else None
    with Patches() as patches:
        if series is not None:
            intercept(
                patches, sys.modules[_OPTIMIZE], "_run_trial", functools.partial(_run_trial, series, study)
            )
        yield


def _run_trial(series: Series, own: Any, original: Callable[..., Any], study: Any, *args: Any) -> Any:
    __tracebackhide__ = True
    waiting = [sys.modules["optuna.trial"].TrialState.WAITING]
    if study is not own or study.get_trials(deepcopy=False, states=waiting):  # an enqueued trial must run
        return original(study, *args)
    storage = study._storage

    def run() -> tuple[Any, ...]:
        __tracebackhide__ = True
        returned = original(study, *args)
        is_id = type(returned) is int  # older versions return the trial
        trial = storage.get_trial(returned) if is_id else returned
        return trial, is_id, study.user_attrs, study._stop_flag

    call = series.call(None)
    trial, is_id, attributes, has_stopped = call.run(run)
    if call.is_answered:
        trial = storage.get_trial(storage.create_new_trial(study._study_id, template_trial=trial))
        study._stop_flag |= has_stopped
        for key, value in attributes.items():
            study.set_user_attr(key, value)
    return trial._trial_id if is_id else trial


def _patch(patches: Patches, module: ModuleType) -> None:
    intercept(patches, module.RDBStorage, "create_new_study", create_study)


LOOPS.add("optuna.study.study:Study", {"optimize": _trials_of}, _NEEDS)
SITES.add("optuna.storages._rdb.storage", _patch)


class Started(NamedTuple):
    """A trial that an attempt has started.

    Attributes
    ----------
    ordinal : int
        How many trials of the study the cell had started before.
    started_at : float
        The time in the database, which tells it from a later trial with the same number.
    n_trials : int or None
        The argument of `optimize`.
    """

    ordinal: int
    study: str
    number: int
    started_at: float
    n_trials: int | None


def is_in_memory(study: Any) -> bool:
    """Return whether the trials of a study are a part of its pickle."""
    return libraries.is_instance(study._storage, "optuna.storages", "InMemoryStorage")


def remember_trial(session: Session, trial: Any, n_trials: int | None) -> None:
    """Tell later attempts that a trial is this job's."""
    started_at = trial.storage.get_trial(trial._trial_id).datetime_start.timestamp()
    study = trial.study.study_name
    ordinal = saved_counts()[_counter_of(study)]
    saved_counts()[_counter_of(study)] += 1
    started = Started(ordinal, study, trial.number, started_at, n_trials)
    session.sink.remember({_TAG: list(started)})


def _lost_trials(session: Session, study: str | None) -> list[Started]:
    """Return the trials that earlier attempts have started after the snapshot that this one has restored."""
    values = [each for each in session.sink.remembered() if type(each) is dict]
    found = [Started(*each[_TAG]) for each in values if _TAG in each]
    n_saved = saved_counts()[_counter_of(study)]
    return [each for each in found if each.study == study and each.ordinal >= n_saved]


def _counter_of(study: str | None) -> str:
    return f"trials of {study}"


def create_study(
    original: Callable[..., int], storage: Any, directions: Any, study_name: str | None = None
) -> Any:
    """Create a study, unless an earlier attempt has. Its name would then be refused as a duplicate."""
    __tracebackhide__ = True
    try:
        return original(storage, directions, study_name)
    except importlib.import_module("optuna.exceptions").DuplicatedStudyError:
        session = current_session()
        if session is None or all(each.number for each in _lost_trials(session, study_name)):
            raise
    return storage.get_study_id_from_name(study_name)


def settle_trials(session: Session, study: Any, arguments: dict[str, Any], *, is_restored: bool) -> int:
    """Remove the lost trials of a study, so that they run again, or else keep them with a note.

    Returns the number of finished ones that stay, and that count towards `n_trials`. `is_restored` says
    whether the snapshot was taken in this call of `optimize`, which has these `arguments`.
    """
    lost = _lost_trials(session, study.study_name)
    if not lost:
        return 0
    storage = study._storage
    if libraries.is_instance(storage, "optuna.storages", "_CachedStorage"):  # it must not see them
        storage = storage._backend
    trials = storage.get_all_trials(study._study_id)
    by_start = {
        (each.number, each.datetime_start.timestamp()): each for each in trials if each.datetime_start
    }
    own = {each: by_start[key] for each in lost if (key := (each.number, each.started_at)) in by_start}
    if not own:
        return 0
    first, last = min(own), max(own)
    # A cell that computes `n_trials` from the study has already allowed for them.
    if first.n_trials != arguments.get("n_trials"):
        saved_counts()[_counter_of(study.study_name)] = last.ordinal + 1
        return 0
    # A cell that could not be saved may have hours of work in them.
    is_little = is_restored or last.started_at - first.started_at < 2 * INTERVAL_SECONDS
    is_sequential = arguments.get("n_jobs", 1) == 1  # otherwise, no two runs have the same trials anyway
    new = {trial.number for trial in own.values() if "fixed_params" not in trial.system_attrs}  # not enqueued
    # The numbers of a study must have no gaps.
    are_last = new == set(range(len(trials) - len(new), len(trials)))
    if is_sequential and is_little and are_last and _has_tables(storage):
        _set_aside(session, study.study_name, list(own.values()))
        _take_back(storage, list(own.values()), deleted=new)
        return 0

    interrupted = [trial for trial in own.values() if not trial.state.is_finished()]
    _set_aside(session, study.study_name, interrupted)
    _take_back(storage, interrupted, deleted=set())
    saved_counts()[_counter_of(study.study_name)] = last.ordinal + 1
    if is_sequential:
        study.sampler.reseed_rng()  # it would suggest the parameters of the kept trials again
        session.note(
            f"the study `{study.study_name}` keeps the trials of the earlier attempt, so its later trials "
            "may differ from those of an uninterrupted run"
        )
    if len(interrupted) < len(own):
        session.note("what the kept trials of the study had changed in variables and files was not repeated")
    return len(own) - len(interrupted)


@accesses.unobserved()
def _set_aside(session: Session, study: str, trials: list[Any]) -> None:
    if trials:
        rows = [{name: getattr(trial, name) for name in _SET_ASIDE} for trial in trials]
        with SetAside(session) as aside:
            place = aside.place_for(f"trials-of-{quote(study, safe='')[:100]}.json")
            place.write_text(json.dumps(rows, default=str), encoding="ascii")


def _has_tables(storage: Any) -> bool:
    return libraries.is_instance(storage, _STORAGE, "RDBStorage") and not _TO_REMOVE.problem("optuna")


def _take_back(storage: Any, trials: list[Any], deleted: set[int]) -> None:
    """Delete the trials with these numbers, and put the others into the study's queue."""
    waiting = importlib.import_module("optuna.trial").TrialState.WAITING
    if not _has_tables(storage):
        for trial in trials:
            storage.set_trial_state_values(trial._trial_id, waiting)
        return
    module = importlib.import_module(_STORAGE)
    with module._create_scoped_session(storage.scoped_session) as transaction:
        for trial in trials:
            row = module.models.TrialModel.find_or_raise_by_id(trial._trial_id, transaction)
            if trial.number in deleted:
                transaction.delete(row)
                continue
            row.state = waiting
            row.datetime_start = row.datetime_complete = None
            row.system_attributes = [each for each in row.system_attributes if each.key == "fixed_params"]
            for name in _PARTS:
                getattr(row, name).clear()
