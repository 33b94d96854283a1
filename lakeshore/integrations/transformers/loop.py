"""Read and set the position of Trainer's loop, which it keeps in local variables.

The position cannot be computed from the step, because the versions count differently. Before 4.52, the number
of steps in an epoch is rounded down, although the loop makes the incomplete one. After a checkpoint within
an epoch, older versions count the batches (before 4.57) and the updates (before 5.3) from zero again.
Version 4.46 also counts the batches across epochs. See
https://github.com/huggingface/transformers/blob/v4.47.1/src/transformers/trainer.py
"""

from __future__ import annotations

import ctypes
import sys
import traceback
from collections.abc import Mapping
from types import FrameType
from typing import Any, Final

from lakeshore.analysis.bytecode import local_names
from lakeshore.analysis.function_copies import locals_of

POSITION: Final = frozenset({"epoch", "steps_trained_in_current_epoch", "num_update_steps_per_epoch"})
"""The variables that the loop has in every version since 4.46."""


def _frame() -> FrameType | None:
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return next((frame for frame in frames if POSITION.issubset(local_names(frame.f_code))), None)


def read() -> dict[str, Any]:
    """Return the variables of the loop that has made the current call, or nothing if it is unknown."""
    frame = _frame()
    return {} if frame is None else locals_of(frame)


def write(values: Mapping[str, Any]) -> None:
    """Assign to variables of that loop."""
    frame = _frame()
    assert frame is not None
    frame.f_locals.update(values)
    if sys.version_info < (3, 13):  # https://peps.python.org/pep-0667/
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))


class GlobalStep(int):
    """A step that Trainer divides into `epoch` and `step`, whatever it takes for the length of an epoch."""

    epoch = 0
    step = 0

    def __floordiv__(self, per_epoch: int) -> int:
        return self.epoch

    def __mod__(self, per_epoch: int) -> int:
        return self.step
