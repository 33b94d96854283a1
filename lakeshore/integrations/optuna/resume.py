"""Save `Study.optimize` between its trials.

A trial changes the study, the sampler and often the cell's variables, so this takes whole snapshots. With
`n_jobs`, some trial is always running, and the journal keeps the finished ones instead.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
import time
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, Final

from lakeshore.base.integrations.facts import Needs
from lakeshore.base.locks import RLock
from lakeshore.base.patching import Patches, tolerating
from lakeshore.cells.resume.aspects import Session
from lakeshore.cells.resume.features import intercept
from lakeshore.cells.resume.journal.aspect import SITES, current_session, open_series
from lakeshore.cells.resume.journal.series import Series
from lakeshore.cells.resume.loops.base import LOOPS, Loop
from lakeshore.integrations.optuna import databases

_OPTIMIZE: Final = "optuna.study._optimize"
_NEEDS: Final = Needs("keep the finished trials of a study", [f"{_OPTIMIZE}:_run_trial"], "3.0")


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
        if session is not None and not databases.is_in_memory(self._study):
            with tolerating("find the trials of an earlier attempt"):
                self.n_done += databases.settle(session, self._study, arguments, is_restored=self.n_done > 0)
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
            databases.remember(session, trial, self._arguments.get("n_trials"))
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
        if not databases.is_in_memory(study):
            intercept(patches, type(study), "ask", ask)
        yield


@contextlib.contextmanager
def _journaled(study: Any, objective: Any) -> Iterator[None]:
    """Keep the trials that threads run. Their parameters are random even with a seed, so any will do."""
    shared = objective, study.directions, len(study.get_trials(deepcopy=False))
    series = (
        open_series("`Study.optimize`", shared, is_concurrent=True) if databases.is_in_memory(study) else None
    )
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
    intercept(patches, module.RDBStorage, "create_new_study", databases.create_study)


LOOPS.add("optuna.study.study:Study", {"optimize": _trials_of}, _NEEDS)
SITES.add("optuna.storages._rdb.storage", _patch)
