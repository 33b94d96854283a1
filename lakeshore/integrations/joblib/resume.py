"""Record the finished tasks of a `Parallel`, in any thread or process, so that a resumed cell skips them."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sized
from dataclasses import dataclass
from types import ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations.facts import Needs
from lakeshore.base.integrations.features import Feature
from lakeshore.base.patching import Patches
from lakeshore.cells.resume.features import intercept
from lakeshore.cells.resume.journal import elsewhere
from lakeshore.cells.resume.journal.aspect import SITES, is_cells_call, open_series

Task = tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]


class Study(NamedTuple):
    """How the journal compares the tasks of one call of a `Parallel`.

    Attributes
    ----------
    name : str
        What messages call it.
    shared : object
        What all tasks use.
    item : callable
        Returns what else a task uses. It is called once, before the task runs.
    """

    name: str
    shared: Any
    item: Callable[[Task], Any]


STUDIES: Final = Feature[Callable[[Task], Study | None]]("resume")
"""By a library's subclass of `Parallel`, how it uses the journal, given its first task."""


def _patch(patches: Patches, joblib: ModuleType) -> None:
    intercept(patches, joblib.Parallel, "__call__", _run)


def _users_study(first: Task) -> Study:
    return Study("`Parallel`", first[0], lambda task: task)


def _run(original: Callable[..., Any], parallel: Any, /, iterable: Iterable[Task]) -> Any:
    __tracebackhide__ = True
    find_study = _users_study if is_cells_call() else STUDIES.for_class(type(parallel))
    # Other backends have their own ways. That of lakeshore recognizes finished tasks by their contents.
    is_built_in = type(parallel._backend).__module__ == "joblib._parallel_backends"
    if find_study is None or not is_built_in:
        return original(parallel, iterable)

    rest = iter(iterable)
    first = list(itertools.islice(rest, 1))
    tasks = itertools.chain(first, rest)

    def run(tasks: Iterable[Task]) -> Any:
        __tracebackhide__ = True
        return original(parallel, _Counted(tasks, iterable) if isinstance(iterable, Sized) else tasks)

    study = find_study(first[0]) if first and type(first[0]) is tuple else None
    if study is None:
        return run(tasks)
    # The cell's own code runs between the results of a generator.
    n_jobs = parallel._effective_n_jobs()
    is_concurrent = n_jobs != 1 or parallel.return_generator
    series = open_series(study.name, study.shared, is_concurrent=is_concurrent)
    if series is None:
        return run(tasks)
    if not is_concurrent:
        with series:
            perform = series.wrap(_perform, item=study.item)
            return run((perform, (task,), {}) for task in tasks)

    def prepared(task: Task) -> Task:
        call = series.call(study.item(task))
        if n_jobs == 1 or getattr(parallel._backend, "uses_threads", False):
            return call.run, (_perform, task), {}
        function, args, kwargs = task
        return elsewhere.prepared(call, function), args, kwargs

    try:
        return run(map(prepared, tasks))
    except Exception:
        elsewhere.abandon_running()
        raise


def _perform(task: Task) -> Any:
    __tracebackhide__ = True
    function, args, kwargs = task
    return function(*args, **kwargs)


@dataclass(eq=False)
class _Counted:
    """Tasks whose total joblib can show in its messages."""

    tasks: Iterable[Task]
    originals: Sized

    def __iter__(self) -> Iterator[Task]:
        return iter(self.tasks)

    def __len__(self) -> int:
        return len(self.originals)


_NEEDS: Final = Needs("keep the finished tasks of `Parallel`", ["joblib:Parallel._effective_n_jobs"], "1.3")
SITES.add("joblib", _patch, _NEEDS)
