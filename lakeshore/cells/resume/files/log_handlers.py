"""`LogHandlers`: carry over the handlers of `logging` that write to files, or whose classes are the user's.

The settings of a cell describe only a plain `logging.FileHandler`, and create a new one. A rotating handler
would be lost, and a variable would no longer be the handler of its logger.
"""

from __future__ import annotations

import logging
import os
from pathlib import Path

from lakeshore.analysis.modules import is_users_definition
from lakeshore.cells.resume.aspects import Aspect
from lakeshore.cells.settings import loggers

_Handlers = dict[str, list[logging.FileHandler]]


class LogHandlers(Aspect):
    """Those handlers of each logger. They are pickled with their open files."""

    def objects(self) -> dict[str, list[logging.Handler]]:
        """Return the handlers by the name of their logger."""
        return _carried()

    def restore(self, objects: dict[str, list[logging.Handler]]) -> None:
        """Replace the handlers that the notebook's settings have created."""
        for name, handlers in _carried().items():
            for handler in handlers:
                logging.getLogger(name).removeHandler(handler)
        for name, handlers in objects.items():
            for handler in handlers:
                logging.getLogger(name).addHandler(handler)


def _carried() -> dict[str, list[logging.Handler]]:
    of_files = file_handlers()
    found: dict[str, list[logging.Handler]] = {}
    for name, logger in loggers.by_name().items():
        others = (each for each in logger.handlers if not isinstance(each, logging.FileHandler))
        handlers = [*of_files.get(name, ()), *(each for each in others if is_users_definition(type(each)))]
        if handlers:
            found[name] = handlers
    return found


def file_handlers() -> _Handlers:
    """Return the user's handlers that write to files, by the name of their logger."""
    found = {}
    for name, logger in loggers.by_name().items():
        of_files = [each for each in logger.handlers if isinstance(each, logging.FileHandler)]
        handlers = list(filter(_is_carried, of_files))
        if handlers:
            found[name] = handlers
    return found


def _is_carried(handler: logging.FileHandler) -> bool:
    """Return whether a handler is not a library's own, and has not lost its file."""
    kind = type(handler)
    if kind.__module__ not in ("logging", "logging.handlers") and not is_users_definition(kind):
        return False
    if handler.stream is None:
        return True
    try:
        return os.path.samestat(os.fstat(handler.stream.fileno()), Path(handler.baseFilename).stat())
    except (OSError, ValueError):
        return False
