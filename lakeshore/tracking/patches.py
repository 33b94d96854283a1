"""Patch the functions that use a file without raising an audit event.

The replacements report to the listeners of `lakeshore.tracking.accesses`, and otherwise only call the
original. A replacement that other code has kept, for example with ``from os.path import exists``, therefore
keeps working after the original has been restored.
"""

from __future__ import annotations

import contextlib
import functools
import genericpath
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from lakeshore.base import posix
from lakeshore.base.locks import RLock
from lakeshore.base.patching import Patches
from lakeshore.tracking import accesses
from lakeshore.tracking.accesses import Access

_Replace = Callable[[Any], Any]


class _SharedPatches:
    """Patches that are in place while any thread needs them."""

    def __init__(self, add_all: Callable[[Patches], None]) -> None:
        self._add_all = add_all
        self._patches = Patches()
        self._users: set[object] = set()  # unlike a count, this survives an interrupt at any line
        self._lock = RLock()  # the garbage collector may end an abandoned block while the lock is held
        posix.after_fork(self._renew_lock)

    def _renew_lock(self) -> None:
        self._lock = RLock()  # the thread that held it does not exist in the child

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        user = object()
        try:
            with self._lock:
                is_first = not self._users
                self._users.add(user)
                if is_first:
                    self._add_all(self._patches)
            yield
        finally:
            with self._lock:
                self._users.discard(user)
                if not self._users:
                    self._patches.restore()


def _patch(patches: Patches, owner: object, name: str, replace: _Replace) -> None:
    patches.add(lambda: owner, name, replace)


def _add_looks(patches: Patches) -> None:
    look = functools.partial(_reporting, "look")
    # `os.path` imports these from `genericpath`, which is where a pickle looks for them.
    for owner in (os.path, genericpath):
        for name in ("exists", "isfile", "isdir"):
            _patch(patches, owner, name, look)
        _patch(patches, owner, "getsize", functools.partial(_reporting, "read"))
        for name in ("getmtime", "getctime"):
            _patch(patches, owner, name, functools.partial(_reporting, "time"))
    _patch(patches, os.path, "expanduser", functools.partial(_reporting, "name"))
    for name in ("exists", "is_file", "is_dir"):
        _patch(patches, Path, name, look)


@functools.lru_cache(maxsize=64)  # a module may keep one from an earlier job, and a pickle compares the two
def _reporting(access: Access, original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def replacement(*args: Any, **kwargs: Any) -> Any:
        if args:
            _report_look(access, original, args[0])
        return original(*args, **kwargs)

    return replacement


def _report_look(access: Access, original: Callable[..., Any], given: Any) -> None:
    if not accesses.is_watched() or accesses.is_in_packages(given):
        return
    with contextlib.suppress(Exception):  # the original function reports an invalid path
        if accesses.is_tracking_itself(sys._getframe(2)):  # the caller of the replacement
            return
        if access == "name":
            given = original(given)
        path = accesses.absolute(given)
        if accesses.is_users_file(path) and not accesses.is_importing():
            accesses.report(access, path)


reporting_looks: Final = _SharedPatches(_add_looks).applied
"""Returns a context that reports the checks of files through `os.path` and `Path`.

Enter it before loading the code to observe, which may hold these functions in its globals.
"""
