"""Decide whether a ``with`` block that is running can be continued in another process.

The block's manager is pickled with the variables. Its ``__enter__`` has run before the snapshot, like any
earlier statement, so it is not called again. That is only right if the snapshot has all that it has changed.
"""

from __future__ import annotations

import contextlib
from types import MethodType
from typing import Any, Final

from lakeshore.analysis.modules import is_users_definition, is_users_module
from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.registry import package_of
from lakeshore.cells.clients.kinds import CLIENTS
from lakeshore.cells.resume.features import CLASSES, SUPPORT, Usage
from lakeshore.cells.resume.obstacles import Obstacle

_CLASSES: Final = (
    # These change only objects.
    ("contextlib", "closing"),
    ("contextlib", "nullcontext"),
    ("contextlib", "suppress"),
    # `lakeshore.cells.resume.files` opens these again.
    ("io", "IOBase"),
    ("tempfile", "TemporaryDirectory"),
    ("tempfile", "_TemporaryFileWrapper"),
    # These change the settings that are sent with every cell, or the working directory.
    ("contextlib", "chdir"),
    ("warnings", "catch_warnings"),
    # These change what `lakeshore.cells.resume.modes` saves.
    ("contextlib", "redirect_stderr"),
    ("contextlib", "redirect_stdout"),
    ("joblib", "parallel_config"),
)


def check(manager: Any, where: str) -> None:
    """Raise `Obstacle` unless a block with this manager can be continued."""
    if type(manager) is contextlib.ExitStack:
        for _, callback in vars(manager)["_exit_callbacks"]:
            if type(callback) is MethodType:
                check(callback.__self__, where)
        return
    name = type(manager).__name__
    if libraries.is_instance(manager, "contextlib", "_GeneratorContextManager"):
        # The blocks within the generator are checked when it is pickled.
        name = manager.gen.__qualname__
        is_known = _is_known_function(manager.gen)
    else:
        is_known = _is_known_class(manager)
    if not is_known:
        raise Obstacle(
            f"the `with` block at {where} has a `{name}`, which cannot be continued in another process. "
            "Move the block into the loop"
        )


def _is_known_function(generator: Any) -> bool:
    module = generator.gi_frame.f_globals.get("__name__", "")
    known = SUPPORT.for_module(package_of(module))
    return is_users_module(module) or any(generator.__qualname__ in each.managers for each in known)


def _is_known_class(manager: Any) -> bool:
    if libraries.is_instance(manager, "warnings", "catch_warnings") and manager._record:
        return False  # its list would no longer receive the warnings
    is_listed = any(libraries.is_instance(manager, *kind) for kind in _CLASSES)
    if is_listed or CLASSES.for_class(type(manager)) is Usage.MANAGER:
        return True
    if CLIENTS.for_class(type(manager)) is not None:
        return True
    # A user's subclass of a library's manager still changes what that manager does.
    owners = (owner for owner in type(manager).__mro__ if vars(owner).keys() & {"__exit__", "__aexit__"})
    return all(owner is contextlib.AbstractContextManager or is_users_definition(owner) for owner in owners)


class Continued:
    """The manager of a block that a resuming cell enters on its way to the saved position."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager

    def __enter__(self) -> None:
        pass

    def __exit__(self, *exc_info: Any) -> Any:
        return self._manager.__exit__(*exc_info)

    async def __aenter__(self) -> None:
        pass

    async def __aexit__(self, *exc_info: Any) -> Any:
        return await self._manager.__aexit__(*exc_info)
