"""Sends the submitter's `logging` configuration (formats and levels) with a job, and applies it."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import islice
from typing import Any, Final

_MOST_LEVELS: Final = 100
KERNEL_LOGGERS: Final = frozenset({"IPKernelApp", "lark", "tornado", "traitlets"})
"""Loggers that Jupyter's packages configure for their own use."""


def logging_setup() -> dict[str, Any] | None:
    """Return this process's stream logging configuration as plain values, or None if there is none."""
    named = [
        (name, logger)
        for name, logger in logging.root.manager.loggerDict.copy().items()
        if isinstance(logger, logging.Logger)
        and (logger.level or logger.handlers)
        and name not in KERNEL_LOGGERS
    ]
    loggers = {name: [*form, logger.propagate] for name, logger in named if (form := _form_of(logger))}
    root = _form_of(logging.root)
    if root is None and not loggers:
        return None
    text, date_format = root or (None, None)
    levels = ((name, logger.level) for name, logger in named if logger.level)
    return {
        "format": text,
        "date_format": date_format,
        "level": logging.root.level,
        "levels": dict(islice(levels, _MOST_LEVELS)),
        "loggers": dict(islice(loggers.items(), _MOST_LEVELS)),
        "root": root is not None,
    }


def _form_of(logger: logging.Logger) -> tuple[str | None, str | None] | None:
    """Return the message and date formats of the logger's stream handler, or None if it has none."""
    for handler in logger.handlers:
        if type(handler) is logging.StreamHandler:
            break
    else:
        return None
    formatter = handler.formatter or logging.Formatter()
    # A formatter may be any object with a `format` method. Only Python's own can be rebuilt on a worker.
    has_percents = type(formatter) is logging.Formatter and type(formatter._style) is logging.PercentStyle
    text = formatter._fmt if has_percents else None
    date_format = getattr(formatter, "datefmt", None)
    return text, date_format


@contextmanager
def logs_as(setup: dict[str, Any]) -> Iterator[None]:
    """Apply a configuration from `logging_setup` inside the block, unless logging is already configured."""
    if logging.root.handlers:
        yield
        return
    with ExitStack() as undo:
        wanted = setup.get("levels")
        named = wanted.items() if isinstance(wanted, dict) else ()
        for name, level in [("", setup.get("level")), *named]:
            if isinstance(name, str) and isinstance(level, int):
                logger = logging.getLogger(name)
                undo.callback(logger.setLevel, logger.level)
                logger.setLevel(level)
        forms = setup.get("loggers")
        forms = {name: form for name, form in forms.items() if name} if isinstance(forms, dict) else {}
        if setup.get("root", True):
            forms[""] = [setup.get("format"), setup.get("date_format"), True]
        for name, (text, date_format, propagates) in forms.items():
            logger = logging.getLogger(name)
            handler = logging.StreamHandler()
            if logger.handlers:  # the module configures its own logger
                continue
            handler.setFormatter(
                logging.Formatter(
                    text if isinstance(text, str) else logging.BASIC_FORMAT,
                    date_format if isinstance(date_format, str) else None,
                    validate=False,
                )
            )
            undo.callback(setattr, logger, "propagate", logger.propagate)
            undo.callback(logger.removeHandler, handler)
            logger.propagate = bool(propagates)
            logger.addHandler(handler)
        yield
