"""Patch `rich.progress` to report its progress. Without a terminal, it draws only its final state."""

from __future__ import annotations

import math
import re
import time
from types import ModuleType
from typing import Any, Final

from lakeshore.base.patching import Patches, tolerating
from lakeshore.worker import output
from lakeshore.worker.patches.install import add_everywhere
from lakeshore.worker.patches.wrappers import Function, around

_REPORT_EVERY: Final = 0.1
_MARKUP: Final = re.compile(r"\[[a-z#/@][^\[]*?\]|[\r\n]")
_LAST_EPOCH: Final = re.compile(r"(?<=^Epoch )(\d+)/(\d+)")


def patch(patches: Patches, module: ModuleType) -> None:
    """Describe the first visible task after each update, in the words of tqdm."""

    def update(original: Function, self: Any, /, *args: Any, **kwargs: Any) -> Any:
        result = original(self, *args, **kwargs)
        with tolerating("record the progress bars of rich"):
            _report(self)
        return result

    for name in ("update", "advance", "stop"):  # Lightning sets a step's metrics after its update
        patches.add(lambda: getattr(module, "Progress", None), name, around(update))


def _report(progress: Any) -> None:
    observer = output.observer()
    if observer is None or progress.disable:
        return
    task = next((task for task in progress.tasks if task.visible), None)
    if task is None:
        return
    now = time.monotonic()
    if task.finished or now >= vars(progress).get("_lakeshore_due_at", 0.0):
        progress._lakeshore_due_at = now + _REPORT_EVERY
        observer.observe(_line(progress, task))


def _line(progress: Any, task: Any) -> str:
    description = _MARKUP.sub("", str(task.description))
    postfix = ""
    if "lightning" in type(progress).__module__:
        # The values of ``self.log(prog_bar=True)`` are in a `MetricsTextColumn`.
        metrics = (item for column in progress.columns for item in getattr(column, "_metrics", {}).items())
        postfix = "".join(f", {name}={value:.6g}" for name, value in metrics if isinstance(value, float))
        # It shows the first of ten epochs as 0/9.
        description = _LAST_EPOCH.sub(lambda found: f"{int(found[1]) + 1}/{int(found[2]) + 1}", description)
    total = f"{task.total:.0f}" if task.total and math.isfinite(task.total) else "?"
    seconds = task.time_remaining
    left = "?"
    if seconds is not None and math.isfinite(seconds):
        left = f"{seconds // 60:.0f}:{seconds % 60:02.0f}"
    return f"{description}: {task.completed:.0f}/{total} [00:00<{left}, ?it/s{postfix}]\n"


add_everywhere("rich.progress", patch)
