"""Patch the functions that open or complete a file, or start or await a program, without an audit event."""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, Final

from lakeshore.base.integrations.facts import Needs
from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.imports import Patch, patched
from lakeshore.base.locks import Lock
from lakeshore.base.patching import Patches
from lakeshore.tracking import accesses

OVERWRITE: Final = os.O_WRONLY | os.O_CREAT | os.O_TRUNC

_OPENERS: Final = Feature[Patch]("tracking")
of_thread: Final = threading.local()
"""Its ``overwrite(open, path)`` stands in for ``open(path)``, where an opener would truncate a file."""


def add_opener(target: str, opens: Callable[..., tuple[Any, int]]) -> None:
    """Declare a library's ``"module:function"`` that opens a file in native code.

    Choose an inner function, since a cell may have imported the public one by name. `opens` has the same
    parameters, and returns the path and the flags of `os.open`.
    """
    module_name, _, name = target.partition(":")

    def replace(original: Any) -> Any:
        @functools.wraps(original)
        def replacement(*args: Any, **kwargs: Any) -> Any:
            overwrite = None
            with contextlib.suppress(Exception):  # it is given a buffer, or reports a bad argument itself
                path, flags = opens(*args, **kwargs)
                accesses.audit("open", (os.fspath(path), None, flags))
                overwrite = getattr(of_thread, "overwrite", None) if flags == OVERWRITE else None

            def call_with(other: Any) -> Any:
                keywords = {key: other if each is path else each for key, each in kwargs.items()}
                return original(*(other if each is path else each for each in args), **keywords)

            return original(*args, **kwargs) if overwrite is None else overwrite(call_with, path)

        return replacement

    def patch(patches: Patches, module: ModuleType) -> None:
        patches.add(lambda: module, name, replace)

    _OPENERS.add(module_name, patch, Needs("record all files that a cell opens", [target]))


def _before_spawn(original: Any) -> Any:
    @functools.wraps(original)
    def replacement(child: Any, command: str, args: Any = (), *others: Any, **kwargs: Any) -> Any:
        with contextlib.suppress(TypeError):  # it reports a bad argument itself
            accesses.audit("os.system", ([command, *args],))
        return original(child, command, args or [], *others, **kwargs)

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
    patches.add(lambda: module.spawn, "_spawn", _before_spawn)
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
