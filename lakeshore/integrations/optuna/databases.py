"""Deal with the trials that a lost attempt has left in a database, which no snapshot restores."""

from __future__ import annotations

import importlib
import json
from collections.abc import Callable
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.resume.aspects import Session
from lakeshore.cells.resume.files.set_aside import SetAside
from lakeshore.cells.resume.journal.aspect import current_session, saved_counts
from lakeshore.cells.resume.pace import INTERVAL_SECONDS
from lakeshore.tracking import accesses

_TAG: Final = "optuna_trial"
_STORAGE: Final = "optuna.storages._rdb.storage"
_TO_REMOVE: Final = Needs("remove trials", [f"{_STORAGE}:_create_scoped_session", f"{_STORAGE}:models"])
_PARTS: Final = ("params", "values", "intermediate_values")
_SET_ASIDE: Final = ("number", "datetime_start", "user_attrs", *_PARTS)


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


def remember(session: Session, trial: Any, n_trials: int | None) -> None:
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


def settle(session: Session, study: Any, arguments: dict[str, Any], *, is_restored: bool) -> int:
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
