"""Rebuild the managers of other libraries, so that leaving their blocks restores what was set before."""

from __future__ import annotations

import contextvars
import importlib
import sys
import warnings
from collections.abc import Callable
from typing import Any, Final

from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.integrations import libraries


def _reduce_inference_mode(manager: Any) -> Rebuild:
    return Rebuild(type(manager), (manager.mode,))


def _reduce_errstate(manager: Any) -> Rebuild | None:
    token = getattr(manager, "_token", None)  # since NumPy 2, the earlier state is in a context variable
    if token is None:
        return None
    context = contextvars.Context()
    if token.old_value is not token.MISSING:
        context.run(token.var.set, token.old_value)
    return Rebuild(_entered_errstate, (context.run(sys.modules["numpy"].geterr),))


def _entered_errstate(before: dict[str, str]) -> Any:
    numpy = importlib.import_module("numpy")
    current = numpy.seterr(**before)
    manager = numpy.errstate()
    manager.__enter__()
    numpy.seterr(**current)
    return manager


def _reduce_catch_warnings(manager: Any) -> Rebuild | None:
    filters = getattr(manager, "_filters", None)
    if filters is None:  # it has not been entered
        return None
    return Rebuild(_entered_catch_warnings, (list(filters),))


def _entered_catch_warnings(filters: list[Any]) -> Any:
    manager: Any = warnings.catch_warnings()
    manager.__enter__()
    manager._filters = filters
    return manager


def _reduce_joblib_default(sentinel: Any) -> Rebuild | None:
    """Reduce a value that marks an option of joblib as unset. joblib recognizes it by its identity."""
    for name, default in sys.modules["joblib.parallel"].default_parallel_config.items():
        if default is sentinel:
            return Rebuild(_joblib_default, (name,))
    return None


def _joblib_default(name: str) -> Any:
    return sys.modules["joblib.parallel"].default_parallel_config[name]


def _reduce_limiter(limiter: Any) -> Rebuild:
    return Rebuild(_entered_limiter, (threads_in(limiter._original_info),))


def threads_in(pools: list[dict[str, Any]]) -> dict[str, int]:
    """Return the limits in a result of `threadpoolctl.threadpool_info`, as `threadpool_limits` takes them."""
    return {pool["prefix"]: pool["num_threads"] for pool in pools}


def _entered_limiter(before: dict[str, int]) -> Any:
    threadpoolctl = importlib.import_module("threadpoolctl")
    threadpoolctl.threadpool_limits(before)
    return threadpoolctl.threadpool_limits().__enter__()


LIMITER: Final = ("threadpoolctl", "_ThreadpoolLimiter")
_BY_CLASS: Final[dict[tuple[str, str], Callable[[Any], Rebuild | None]]] = {
    ("joblib.parallel", "_Sentinel"): _reduce_joblib_default,
    ("numpy", "errstate"): _reduce_errstate,
    ("torch", "inference_mode"): _reduce_inference_mode,
    ("warnings", "catch_warnings"): _reduce_catch_warnings,
    LIMITER: _reduce_limiter,
}


def reducer_for(obj: object) -> Callable[[Any], Rebuild | None] | None:
    """Return the function that reduces the objects of this class, or None."""
    return next((reduce for kind, reduce in _BY_CLASS.items() if libraries.is_instance(obj, *kind)), None)
