"""Continue a ``with`` block that was running when the cell was saved.

The block's manager is pickled with the variables. Its ``__enter__`` has run before the snapshot, like any
earlier statement, so it is not called again, unless it changes state that a snapshot lacks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NoReturn

from lakeshore.analysis.modules import is_users_definition
from lakeshore.cells import libraries
from lakeshore.cells.resume.obstacles import Obstacle

_STILL_ENTERED: Final = (
    ("contextlib", "suppress"),
    ("contextlib", "nullcontext"),
    ("io", "IOBase"),
    ("tqdm.std", "tqdm"),
    ("torch", "no_grad"),
    ("torch", "enable_grad"),
    ("torch", "set_grad_enabled"),
)
_ENTERED_AGAIN: Final = (("torch", "autocast"),)


def _is_among(manager: object, kinds: tuple[tuple[str, str], ...]) -> bool:
    return any(libraries.is_instance(manager, *kind) for kind in kinds)


def check(manager: object, where: str) -> None:
    """Raise `Obstacle` unless a block with this manager can be continued."""
    if is_users_definition(type(manager)) or _is_among(manager, _STILL_ENTERED + _ENTERED_AGAIN):
        return
    raise Obstacle(
        f"the `with` block at {where} has a {type(manager).__name__}, which cannot be continued in another "
        "process. Move the block into the loop"
    )


class Continued:
    """The manager of a block that a resuming cell enters on its way to the saved position."""

    def __init__(self, manager: Any, on_failure: Callable[[str], NoReturn]) -> None:
        self._manager = manager
        self._on_failure = on_failure

    def __enter__(self) -> None:
        if not _is_among(self._manager, _ENTERED_AGAIN):
            return
        try:
            self._manager.__enter__()
        except Exception as error:  # noqa: BLE001 - the cell's own handlers must not see it
            self._on_failure(f"a `with` block could not be entered again ({type(error).__name__}: {error})")

    def __exit__(self, *exc_info: Any) -> Any:
        return self._manager.__exit__(*exc_info)
