"""Report that native code has completed a file. `lakeshore.tracking.native` reports the opening."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, Final

from lakeshore.base.integrations.facts import Needs
from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.imports import Patch, patched
from lakeshore.base.patching import Patches

_FINISHERS: Final = Feature[Patch]("tracking")
_listeners: list[Callable[[str], object]] = []


def add_finisher(target: str, finishes: Callable[..., Any]) -> None:
    """Declare a library's ``"module:function"`` or ``"module:Class.method"`` that completes a file.

    `finishes` has the same parameters, and returns the path.
    """
    module_name, _, qualname = target.partition(":")
    *owners, name = qualname.split(".")

    def replace(original: Any) -> Any:
        @functools.wraps(original)
        def replacement(*args: Any, **kwargs: Any) -> Any:
            result = original(*args, **kwargs)
            with contextlib.suppress(TypeError, AttributeError):  # it was given a buffer
                path = os.fsdecode(finishes(*args, **kwargs))
                for listener in _listeners:
                    listener(path)
            return result

        return replacement

    def patch(patches: Patches, module: ModuleType) -> None:
        patches.add(lambda: functools.reduce(getattr, owners, module), name, replace)

    _FINISHERS.add(module_name, patch, Needs("undo the files that a submitted call has written", [target]))


@contextlib.contextmanager
def reporting(listener: Callable[[str], object]) -> Iterator[None]:
    """Call `listener` with the path of each such file that is completed during the block."""
    _listeners.append(listener)
    try:
        with patched(_FINISHERS):
            yield
    finally:
        _listeners.remove(listener)
