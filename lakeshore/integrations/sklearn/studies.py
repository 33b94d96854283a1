"""Identify the tasks that scikit-learn passes to joblib."""

from typing import Any, Final

from lakeshore.cell_jobs.reuse.studies import TASKS, LibraryTasks

_IGNORED: Final = ("verbose", "split_progress", "candidate_progress", "caller", "callback_ctx")
"""Arguments of fits that do not affect the result. Some of them change with the grid."""


def _settings_of(wrapper: Any) -> tuple[Any, list[str]]:
    # Of the warning filters, only those that raise an error can change a result.
    errors = [each for each in getattr(wrapper, "warning_filters", ()) if each[0] == "error"]
    return getattr(wrapper, "config", None), sorted(map(repr, errors))


TASKS.add("sklearn.utils.parallel", LibraryTasks(lambda wrapper: wrapper.function, _settings_of, _IGNORED))
