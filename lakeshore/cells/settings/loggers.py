"""Read and apply the set-up of `logging`: the levels of loggers, and their standard handlers."""

from __future__ import annotations

import contextlib
import logging
import os
import sys
from pathlib import Path
from typing import Any, NamedTuple

from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.facts import Trait
from lakeshore.base.integrations.registry import facts_of
from lakeshore.base.patching import tolerating
from lakeshore.functions.logs import KERNEL_LOGGERS
from lakeshore.shipping.own_folders.paths import own_path, shared_path


class _Handler(NamedTuple):
    """A standard handler of `logging`. `target` is "stdout", "stderr" or the path of a file."""

    target: str
    level: int
    format: str | None
    date_format: str | None
    style: Any
    encoding: str | None = None


_Loggers = dict[str, tuple[int, bool, list[tuple[Any, ...]]]]
"""The level, the propagation flag and each `_Handler` as a plain tuple, by the name of the logger."""


def by_name() -> dict[str, Any]:
    """Return all loggers. The name of the root is empty."""
    known = {"": logging.root, **logging.root.manager.loggerDict}
    return {name: each for name, each in known.items() if issubclass(type(each), logging.Logger)}


def read() -> _Loggers:
    """Return the loggers that have a level or a handler, for a process that will write to their files too."""
    share_log_files()
    configured: _Loggers = {}
    for name, logger in by_name().items():
        is_set_up = logger.level or logger.handlers
        if is_set_up and name not in KERNEL_LOGGERS and Trait.LOGS_EACH_RUN not in facts_of(name).traits:
            forms = [_form_of(handler) for handler in logger.handlers]
            configured[name] = (logger.level, logger.propagate, [tuple(form) for form in forms if form])
    return configured


def _form_of(handler: Any) -> _Handler | None:
    """Describe a standard handler. Return None for any other, since a library sets up its own subclasses."""
    encoding = None
    if _writes_file(handler):
        target, encoding = shared_path(handler.baseFilename), handler.encoding
    elif type(handler) is logging.StreamHandler:
        is_stdout = handler.stream is sys.stdout or getattr(handler.stream, "name", None) == "stdout"
        target = "stdout" if is_stdout else "stderr"
    else:
        return None
    formatter: Any = handler.formatter
    if "_style" not in libraries.attributes_of(formatter):  # None, or any object with a method `format`
        formatter = logging.Formatter()
    styles = {logging.StrFormatStyle: "{", logging.StringTemplateStyle: "$"}
    style = styles.get(type(formatter._style), "%")
    form = _Handler(target, handler.level, formatter._fmt, formatter.datefmt, style, encoding)
    if type(formatter) is logging.Formatter or _suits_plain_formatter(form):
        return form
    return form._replace(format=logging.BASIC_FORMAT, style="%")


def _writes_file(handler: Any) -> bool:
    """Return whether a handler is one of Python's own for files. Another process only appends to its file."""
    return issubclass(type(handler), logging.FileHandler) and type(handler).__module__.startswith("logging")


def _suits_plain_formatter(form: _Handler) -> bool:
    """Return whether a format needs no field that only a subclass provides, such as ``%(log_color)s``."""
    record = logging.LogRecord("", logging.INFO, "", 0, "", (), None)
    try:
        logging.Formatter(form.format, form.date_format, form.style).format(record)
    except (TypeError, ValueError):
        return False
    return True


def write(loggers: _Loggers) -> None:
    """Configure the loggers."""
    for name, (level, propagates, forms) in loggers.items():
        logger = logging.getLogger(name)
        if logger.level != level:  # setting it clears the caches of all loggers
            logger.setLevel(level)
        logger.propagate = propagates
        _put_handlers(logger, [_Handler(*form) for form in forms])


def _put_handlers(logger: Any, wanted: list[_Handler]) -> None:
    """Give a logger these standard handlers. One that it already has for a target is kept and adjusted."""
    own = {}
    for handler in logger.handlers:
        form = _form_of(handler)
        if form is not None:
            own[form.target] = handler
    for target in own.keys() - {form.target for form in wanted}:
        logger.removeHandler(own[target])
    for form in wanted:
        handler = own.get(form.target) or _new_handler(form)
        if handler is None:
            continue
        if _form_of(handler) != form:
            handler.setLevel(form.level)
            handler.setFormatter(logging.Formatter(form.format, form.date_format, form.style))
        logger.addHandler(handler)


def _new_handler(form: _Handler) -> Any:
    """Return a handler for a target, or None if this machine lacks the directory of its file."""
    target = form.target
    if target in ("stdout", "stderr"):
        return logging.StreamHandler(getattr(sys, target))
    if Path(target).parent.is_dir():
        return logging.FileHandler(own_path(target), encoding=form.encoding, delay=True)
    return None


def share_log_files() -> None:
    """Make each file handler append from now on. In mode "w", it would overwrite the lines of others."""
    with tolerating("share the files of logging"):
        for handler in (each for logger in by_name().values() for each in logger.handlers):
            if not _writes_file(handler):
                continue
            if handler.stream is None:  # it opens the file for its first line
                handler.mode = "a"
                continue
            with contextlib.suppress(OSError, ValueError):  # it is closed, or not a regular file
                handler.stream.seek(0, os.SEEK_END)
                if sys.platform != "win32":
                    import fcntl

                    flags = fcntl.fcntl(handler.stream, fcntl.F_GETFL)
                    fcntl.fcntl(handler.stream, fcntl.F_SETFL, flags | os.O_APPEND)
