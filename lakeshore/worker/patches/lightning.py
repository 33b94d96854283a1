"""Patch Lightning to report the values of ``self.log``, which it prints only with ``prog_bar=True``."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

from lakeshore.metrics.logged import numbers_of
from lakeshore.metrics.numbers import AXES
from lakeshore.patching import Patches
from lakeshore.worker import output

MODULES = tuple(
    f"{package}.trainer.connectors.logger_connector.logger_connector"
    for package in ("lightning.pytorch", "pytorch_lightning")
)


def patch(patches: Patches, module: ModuleType) -> None:
    """Record what the trainer passes to its loggers, even if it has none."""

    def replace(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def log_metrics(self: Any, metrics: Any, *args: Any, **kwargs: Any) -> Any:
            observer = output.observer()
            step = getattr(getattr(self, "trainer", None), "global_step", None)
            if observer is not None and isinstance(metrics, Mapping) and isinstance(step, int):
                values, _ = numbers_of({key: item for key, item in metrics.items() if key not in AXES})
                if values:
                    observer.record(values, "step", float(step), True)
            return original(self, metrics, *args, **kwargs)

        return log_metrics

    patches.add(lambda: getattr(module, "_LoggerConnector", None), "log_metrics", replace)
