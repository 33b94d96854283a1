"""Keep the finished fits of searches and cross-validations, and continue in a `config_context`."""

from __future__ import annotations

import functools
import importlib
from typing import Any, Final

from lakeshore.cells.resume.features import SUPPORT, Support
from lakeshore.integrations.joblib.resume import STUDIES, Study, Task

_FOR_CALLBACKS: Final = ("caller", "callback_ctx")
"""The arguments of a fit that only callbacks use. They have a random id."""


def _study_of(first: Task) -> Study | None:
    """Describe the fits of `model_selection`. Other tasks, such as a forest's, work on shared objects."""
    function, args, kwargs = first
    if getattr(function, "__module__", None) != "sklearn.model_selection._validation" or len(args) < 2:
        return None
    if getattr(kwargs.get("callback_ctx"), "_callbacks", None):  # they must see each fit
        return None
    data = args[1]
    return Study("the cross-validation", (function.__name__, data), functools.partial(_fit_of, data))


def _fit_of(data: Any, task: Task) -> Any:
    """Return what distinguishes a fit. The task has a clone of the estimator, which it may change."""
    _, (estimator, *args), kwargs = task
    unfitted = importlib.import_module("sklearn").clone(estimator)
    options = {name: value for name, value in kwargs.items() if name not in _FOR_CALLBACKS}
    return unfitted, [each for each in args if each is not data], options


STUDIES.add("sklearn.utils.parallel:Parallel", _study_of)
SUPPORT.add("sklearn", Support(managers=["config_context"]))
