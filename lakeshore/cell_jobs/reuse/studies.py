"""Give the tasks of a joblib study their keys, and decide whether a stored result is still current."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Collection
from typing import Any, Final, NamedTuple, TypedDict

from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.registry import package_of
from lakeshore.cell_jobs.reuse.stale_files import LocalFiles, stale_files
from lakeshore.cell_jobs.reuse.study_identity import TaskIdentity
from lakeshore.cells.settings import environment
from lakeshore.planes.place import machine_id, working_folder
from lakeshore.tracking.stamps import FileUse

Task = tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]
"""A function with its arguments, as joblib passes them."""


class LibraryTasks(NamedTuple):
    """How a library passes its tasks to joblib."""

    function_of: Callable[[Any], Any]  # returns the function in one of its wrappers
    settings_of: Callable[[Any], tuple[Any, list[str]]]  # the wrapper's configuration and warning filters
    ignored: Collection[str]  # the arguments of the library's own functions that do not affect a result


TASKS: Final = Feature[LibraryTasks]("studies")
"""The libraries that use joblib, by the module that defines their wrappers."""


class Instructions(TypedDict):
    """What a worker needs in order to run a task as its digest describes it, and to write its `TaskRecord`.

    Attributes
    ----------
    files, modules, variables
        Those of `TaskIdentity`. The paths of the files are encoded.
    process : list
        The result of `this_process` in the caller.
    folder : str or None
        The caller's working directory.
    """

    files: list[bytes]
    modules: dict[str, list[Any]]
    variables: environment.Changes
    process: list[Any]
    folder: str | None


class TaskRecord(TypedDict):
    """What a task has depended on, which is stored with its result.

    Attributes
    ----------
    folder : str or None
        The working directory of the caller that submitted it.
    has_variables : bool
        Whether the worker had the caller's values of the environment variables that the task names.
    read : list
        For each file that it read, the encoded path and the stored `FileUse`.
    """

    folder: str | None
    has_variables: bool
    read: list[list[Any]]


class Keyed(NamedTuple):
    """The key of a task's job, and its instructions."""

    key: str
    instructions: Instructions


def this_process() -> list[Any]:
    """Return a value that can be stored, and that differs in every other process."""
    return [machine_id(), os.getpid()]


class StudyCall:
    """The decisions of a study during one call of `Parallel`, which reads each file and package only once."""

    def __init__(self, study: str) -> None:
        self._study = study
        self._equal: Counter[str] = Counter()  # the number of tasks per digest
        self._packages: dict[str, object] = {}
        self._files = LocalFiles()

    def key_of(self, tasks: list[Task], initializer: object) -> Keyed:
        """Identify the tasks of one job.

        Raises
        ------
        Unidentified
            If their result cannot be reused.
        """
        parts = [_identifying(task) for task in tasks]
        identity = TaskIdentity((parts, initializer), self._packages)
        self._equal[identity.digest] += 1  # equal tasks may draw random numbers
        key = f"{self._study}/{identity.digest}/{self._equal[identity.digest]}"
        instructions = Instructions(
            files=[os.fsencode(path) for path in identity.files],
            modules=identity.modules,
            variables=identity.variables,
            process=this_process(),
            folder=working_folder(),
        )
        return Keyed(key, instructions)

    def is_current(self, record: TaskRecord | None) -> bool:
        """Return whether the result that was stored with this record, or without one, may be used."""
        if record is None or not record["has_variables"]:
            return False
        if record["read"] and record["folder"] != working_folder():  # a relative path may mean another file
            return False
        uses = {os.fsdecode(path): FileUse.from_stored(use) for path, use in record["read"]}
        return not stale_files(uses, self._files, is_finished=True)


def function_of(fn: Any) -> Any:
    """Return a task's function without a library's wrapper."""
    for library in TASKS.for_module(type(fn).__module__):
        fn = library.function_of(fn)
    return fn


def _identifying(task: Task) -> tuple[Any, ...]:
    """Return the parts of a task on which its result can depend. Stored keys cover these plain tuples."""
    fn, args, kwargs = task
    settings = None
    for library in TASKS.for_module(type(fn).__module__):
        settings = library.settings_of(fn)
        fn = library.function_of(fn)
    for library in TASKS.declared([package_of(getattr(fn, "__module__", ""))]):
        kwargs = {name: value for name, value in kwargs.items() if name not in library.ignored}
    return fn, settings, args, kwargs
