"""Patch Lightning to report the values of ``self.log``, which it prints only with ``prog_bar=True``."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from lakeshore.base.integrations.facts import Needs
from lakeshore.base.patching import Patches, tolerating
from lakeshore.metrics.logged import numbers_of
from lakeshore.metrics.numbers import AXES
from lakeshore.worker import output
from lakeshore.worker.patches.install import add_everywhere
from lakeshore.worker.patches.wrappers import Function, around


def patch(patches: Patches, module: ModuleType) -> None:
    """Record what the trainer passes to its loggers, even if it has none."""

    def log_metrics(original: Function, self: Any, /, *args: Any, **kwargs: Any) -> Any:
        with tolerating("record the metrics of Lightning"):
            _record(self, *args, **kwargs)
        return original(self, *args, **kwargs)

    patches.add(lambda: module._LoggerConnector, "log_metrics", around(log_metrics))


def _record(connector: Any, metrics: Any, *args: Any, **kwargs: Any) -> None:
    observer = output.observer()
    if observer is None:
        return
    values, _ = numbers_of({key: item for key, item in metrics.items() if key not in AXES})
    if values:
        observer.record(values, "step", float(connector.trainer.global_step), True)


for _package in ("lightning.pytorch", "pytorch_lightning"):
    _module = f"{_package}.trainer.connectors.logger_connector.logger_connector"
    add_everywhere(_module, patch, Needs("record logged values", [f"{_module}:_LoggerConnector.log_metrics"]))
