"""Patch LightGBM to report its evaluation results, which it prints only with a callback for that."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from lakeshore.base.patching import Patches, tolerating
from lakeshore.metrics.logged import numbers_of
from lakeshore.worker import output
from lakeshore.worker.patches.install import add_everywhere

_TRAIN = ("lightgbm.engine", "train")


def patch(patches: Patches, module: ModuleType) -> None:
    """Record the results that `train` computes after each iteration."""

    def replace(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def evaluate(self: Any, *args: Any, **kwargs: Any) -> Any:
            results = original(self, *args, **kwargs)
            observer = output.observer()
            caller = sys._getframe(1)
            # `cv` calls this for each fold, and those results do not form one curve.
            is_training = (caller.f_globals.get("__name__"), caller.f_code.co_name) == _TRAIN
            if observer is not None and is_training:
                with tolerating("record the metrics of LightGBM"):
                    if results:
                        values, _ = numbers_of({f"{result[0]} {result[1]}": result[2] for result in results})
                        observer.record(values, "iteration", float(self.current_iteration()), True)
            return results

        return evaluate

    for name in ("eval_train", "eval_valid"):
        patches.add(lambda: getattr(module, "Booster", None), name, replace)


add_everywhere("lightgbm.basic", patch)
