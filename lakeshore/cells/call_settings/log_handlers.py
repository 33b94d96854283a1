"""Lend the notebook's levels and handlers of `logging` to one job.

`lakeshore.functions.logs` runs afterwards, and adds no handler to a logger that has one.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Trait
from lakeshore.functions.logs import KERNEL_LOGGERS

_STREAMS: Final = ("stdout", "stderr")
_STYLES: Final[dict[type, str]] = {logging.StrFormatStyle: "{", logging.StringTemplateStyle: "$"}


class _Handler(NamedTuple):
    """`target` is one of `_STREAMS` or the path of a file, and `form` has the arguments of the formatter."""

    target: bytes
    level: int
    encoding: str | None
    form: list[Any]


class _Logger(NamedTuple):
    name: str
    level: int
    propagates: bool
    handlers: list[_Handler]


def _target_of(handler: Any) -> str | None:
    if isinstance(handler, logging.FileHandler):
        return handler.baseFilename
    if type(handler) is not logging.StreamHandler:
        return None
    is_stdout = handler.stream is sys.stdout or getattr(handler.stream, "name", None) == "stdout"
    return "stdout" if is_stdout else "stderr"


def read() -> list[_Logger]:
    """Return the loggers that are configured."""
    found = []
    loggers: dict[str, Any] = {"": logging.root, **logging.root.manager.loggerDict}
    for name, logger in loggers.items():
        if not isinstance(logger, logging.Logger) or not (logger.level or logger.handlers):
            continue
        is_of_library = not logger.propagate and _has_integration(name)
        if _is_ignored(name) or (is_of_library and not logger.level and len(logger.handlers) == 1):
            continue
        targets = {_target_of(handler): handler for handler in logger.handlers}
        has_others = targets.pop(None, None) is not None
        if is_of_library:
            has_others |= targets.pop("stderr", None) is not None  # the library adds it again
        handlers = [_describe(handler, str(target)) for target, handler in targets.items()]
        if handlers or logger.level != (logging.NOTSET if name else logging.WARNING):
            propagates = bool(logger.propagate) or (has_others and not handlers)
            found.append(_Logger(name, int(logger.level), propagates, handlers))
    return found


@functools.lru_cache(maxsize=1024)
def _has_integration(name: str) -> bool:
    return registry.package_of(name) in registry.packages()


@functools.lru_cache(maxsize=1024)
def _is_ignored(name: str) -> bool:
    return name in KERNEL_LOGGERS or Trait.LOGS_EACH_RUN in registry.facts_of(name).traits


def _describe(handler: Any, target: str) -> _Handler:
    formatter = handler.formatter
    form: list[Any] = [] if formatter is None else [logging.BASIC_FORMAT]
    if type(formatter) is logging.Formatter:
        form = [formatter._fmt, formatter.datefmt, _STYLES.get(type(formatter._style), "%")]
    if target not in _STREAMS and "a" not in handler.mode:
        _append_from_now_on(handler)
    return _Handler(os.fsencode(target), int(handler.level), getattr(handler, "encoding", None), form)


def _append_from_now_on(handler: Any) -> None:
    """Keep a handler with the mode "w" from overwriting the lines that jobs add to its file."""
    with contextlib.suppress(ImportError, OSError, TypeError, ValueError):  # Windows, or it is not open
        import fcntl

        fcntl.fcntl(handler.stream, fcntl.F_SETFL, fcntl.fcntl(handler.stream, fcntl.F_GETFL) | os.O_APPEND)


def set_levels(loggers: list[Any], package: str) -> None:
    """Set the levels of a package again, since its import may have set its defaults."""
    for wanted in map(_Logger._make, loggers):
        if registry.package_of(wanted.name) == package:
            logging.getLogger(wanted.name).setLevel(wanted.level)


def lend(loggers: list[Any], undo: contextlib.ExitStack, note: Callable[[str], object]) -> None:
    """Apply a result of `read` until `undo` is closed."""
    for wanted in map(_Logger._make, loggers):
        logger = logging.getLogger(wanted.name)
        if logger.level != wanted.level:  # setting it clears the caches of all loggers
            undo.callback(logger.setLevel, logger.level)
            logger.setLevel(wanted.level)
        if logger.propagate and not wanted.propagates:
            undo.callback(setattr, logger, "propagate", True)
            logger.propagate = False
        if wanted.handlers:
            for earlier in list(filter(_target_of, logger.handlers)):
                undo.callback(logger.addHandler, earlier)
                logger.removeHandler(earlier)
        for handler in map(_Handler._make, wanted.handlers):
            try:
                _add(logger, handler, undo)
            except OSError as error:
                note(f"the job cannot write to the notebook's log file {error.filename} ({error.strerror})")


def _add(logger: logging.Logger, wanted: _Handler, undo: contextlib.ExitStack) -> None:
    target = os.fsdecode(wanted.target)
    handler: logging.Handler
    if target in _STREAMS:
        handler = logging.StreamHandler(getattr(sys, target))
    else:
        handler = logging.FileHandler(target, encoding=wanted.encoding)
    undo.callback(_remove, logger, handler)
    handler.setLevel(wanted.level)
    handler.setFormatter(logging.Formatter(*wanted.form))
    # The module that added the notebook's handler adds it again if the job imports that module.
    handler.addFilter(lambda _: sum(_target_of(each) == target for each in logger.handlers) < 2)
    logger.addHandler(handler)


def _remove(logger: logging.Logger, handler: logging.Handler) -> None:
    logger.removeHandler(handler)
    with contextlib.suppress(OSError):  # `logging` has already reported the lines that it could not write
        handler.close()
