"""Patch the functions that open or complete a file, or start or await a program, without an audit event."""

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
from lakeshore.base.locks import Lock
from lakeshore.base.patching import Patches
from lakeshore.tracking import accesses

_Event = tuple[str, tuple[Any, ...]]
OVERWRITE: Final = os.O_WRONLY | os.O_CREAT | os.O_TRUNC

_OPENERS: Final = Feature[Patch]("tracking")


def add_opener(target: str, opens: Callable[..., tuple[Any, int]]) -> None:
    """Declare a library's ``"module:function"`` that opens a file in native code.

    Choose an inner function, since a cell may have imported the public one by name. `opens` has the same
    parameters, and returns the path and the flags of `os.open`.
    """
    module_name, _, name = target.partition(":")

    def describe(*args: Any, **kwargs: Any) -> _Event:
        path, flags = opens(*args, **kwargs)
        return "open", (os.fspath(path), None, flags)

    def patch(patches: Patches, module: ModuleType) -> None:
        patches.add(lambda: module, name, functools.partial(_before, describe))

    _OPENERS.add(module_name, patch, Needs("record all files that a cell opens", [target]))


def _spawn(child: Any, command: str, args: Any = (), *_: Any, **__: Any) -> _Event:
    return "os.system", ([command, *args],)


def _before(describe: Callable[..., _Event], original: Any) -> Any:
    """Wrap a function. `describe` has the same parameters, and returns the equivalent audit event."""

    @functools.wraps(original)
    def replacement(*args: Any, **kwargs: Any) -> Any:
        with contextlib.suppress(Exception):  # it is given a buffer, or reports an invalid argument itself
            accesses.audit(*describe(*args, **kwargs))
        return original(*args, **kwargs)

    return replacement


def _after_exit(original: Any) -> Any:
    """Wrap a method that returns False or None once its program has ended."""

    @functools.wraps(original)
    def replacement(*args: Any, **kwargs: Any) -> Any:
        is_running = original(*args, **kwargs)
        if not is_running:
            accesses.audit(accesses.COMMAND_ENDED, ())
        return is_running

    return replacement


def _patch_pexpect(patches: Patches, module: ModuleType) -> None:
    """Patch what runs IPython's ``!command``."""
    patches.add(lambda: module.spawn, "_spawn", functools.partial(_before, _spawn))
    patches.add(lambda: module.spawn, "isalive", _after_exit)


def _patch_subprocess(patches: Patches, module: ModuleType) -> None:
    patches.add(lambda: module.Popen, "_handle_exitstatus", _after_exit)


_lock = Lock()
_patches = contextlib.ExitStack()
_blocks: set[object] = set()
"""The running `reporting` blocks. Those of jobs on threads overlap, and share the patches."""


@contextlib.contextmanager
def reporting() -> Iterator[None]:
    """Report each call of these functions in the block as if it had raised an audit event."""
    block = object()
    try:
        with _lock:
            _blocks.add(block)
            if len(_blocks) == 1:
                programs = {"pexpect.pty_spawn": _patch_pexpect, "subprocess": _patch_subprocess}
                _patches.enter_context(patched(_OPENERS, programs))
        yield
    finally:
        with _lock:
            _blocks.discard(block)
            if not _blocks:
                _patches.close()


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
def reporting_completions(listener: Callable[[str], object]) -> Iterator[None]:
    """Call `listener` with the path of each such file that is completed during the block."""
    _listeners.append(listener)
    try:
        with patched(_FINISHERS):
            yield
    finally:
        _listeners.remove(listener)
