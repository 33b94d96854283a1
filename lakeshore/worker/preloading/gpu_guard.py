"""Ends an idle child before an import reaches a GPU, whose memory may belong to somebody else."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from types import ModuleType
from typing import Any, NoReturn

from lakeshore.base import hooks
from lakeshore.base.integrations.imports import patched
from lakeshore.base.patching import Patches
from lakeshore.worker.children import gpu_use


@contextlib.contextmanager
def guarded() -> Iterator[None]:
    """Exit if the block calls a function through which a library first reaches a GPU."""
    libraries = hooks.preloadable_libraries()
    with patched(
        {name: functools.partial(_guard, entries) for name, entries in libraries.items() if entries}
    ):
        yield


def check() -> None:
    """Exit if this process has opened a GPU in any other way."""
    if gpu_use.is_used_here():
        give_up()


def give_up() -> NoReturn:
    """Exit at once. An exception would not do, since libraries catch it and conclude that there is no GPU."""
    os._exit(1)


def _guard(entries: Iterable[str], patches: Patches, _: ModuleType) -> None:
    for entry in entries:
        module, name = entry.split(":")
        patches.add(functools.partial(sys.modules.get, module), name, _refusing)


def _refusing(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda *args, **kwargs: give_up()
