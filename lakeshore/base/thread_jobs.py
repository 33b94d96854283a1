"""Let the notebook's extension observe the job functions that run in its process."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple


class ThreadCall(NamedTuple):
    """A job function that is about to run.

    Attributes
    ----------
    values : list
        The function and its arguments.
    note : callable
        Writes a sentence to the job's log, from any thread.
    is_stopping : callable
        Returns whether the function has been asked to stop.
    is_pooled : bool
        Whether an executor or joblib has submitted it.
    """

    id: str
    values: list[Any]
    note: Callable[[str], None]
    is_stopping: Callable[[], bool]
    is_pooled: bool


observer: Callable[[ThreadCall], AbstractContextManager[object]] | None = None
"""Returns the context in which a call runs. It is set while the extension is loaded."""
before_chdir: Callable[[], None] | None = None
"""Is called by any thread that is about to change the working directory."""
