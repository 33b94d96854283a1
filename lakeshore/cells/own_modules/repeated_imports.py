"""Repeat the imports of another process: in their order, with their `sys.argv`, and without their output."""

from __future__ import annotations

import contextlib
import importlib
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from types import ModuleType
from typing import Final

from lakeshore.analysis.modules import find_own
from lakeshore.base.integrations.imports import Notice
from lakeshore.base.patching import replaced
from lakeshore.cells.settings import arguments, loggers
from lakeshore.errors import NotImportable

_failures: Final[dict[str, BaseException]] = {}
left_over: set[str] = set()
"""The names of those that the running job cannot import, and has not used so far.

A job is sent without the modules that it does not need, and the notebook may have changed its directory.
A snapshot omits their data, which a new process could not restore.
"""


def _refuse_failed(name: str) -> None:
    """Raise for a module whose repeated import has failed, since another attempt would have no guard."""
    if name in _failures:
        raise NotImportable(
            f"the job imports the module {name} again, and its top level has raised {_failures[name]!r}. "
            'Move that code into a function, or below `if __name__ == "__main__":`'
        ) from _failures[name]


_notice: Final = Notice(_refuse_failed)


def import_all(names: Iterable[str], argvs: Mapping[str, list[str]] | None = None) -> None:
    """Import modules for their side effects. One that fails matters only once it is imported again.

    A job passes `argvs`, the result of `arguments.of_imports`. A kernel's user may try a failed import again.
    """
    _notice.stop()
    _failures.clear()
    for name in names:
        if name in sys.modules:
            continue
        try:
            with arguments.using(None if argvs is None else argvs.get(name, arguments.OF_KERNEL)):
                import_again(name)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - a top level may raise anything
            is_lasting = not isinstance(error, (ImportError, NotImportable))  # a job may install a package
            if argvs is not None and is_lasting and _is_own(name):
                if not _failures:
                    _notice.start()
                _failures[name] = error


def import_again(name: str) -> ModuleType:
    """Import a module that the other process has imported. The user's own must leave all files alone."""
    if name in sys.modules:
        return sys.modules[name]
    with contextlib.ExitStack() as stack:
        stack.enter_context(_muted("stdout"))
        if _is_own(name):
            from lakeshore.cells.own_modules.kept_files import keeping_files  # many jobs have no such module

            stack.callback(loggers.share_log_files)
            for context in (_muted("stderr"), contextlib.chdir(os.curdir), keeping_files()):
                stack.enter_context(context)
        return importlib.import_module(name)


def _is_own(name: str) -> bool:
    return find_own(name.partition(".")[0]) is not None


@contextlib.contextmanager
def _muted(name: str) -> Iterator[None]:
    """Drop what is written to a standard stream. It remains the same object, since a handler may keep it."""
    stream = getattr(sys, name)
    muting = replaced(stream, write=len) if hasattr(stream, "__dict__") else contextlib.nullcontext()
    with replaced(sys, **{name: stream}), muting:
        yield
