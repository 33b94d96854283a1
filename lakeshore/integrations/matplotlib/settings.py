"""The ``rcParams`` of matplotlib, and its backend."""

import os
from typing import Any, Final

from lakeshore.cells.settings.base import SETTINGS, Setting
from lakeshore.cells.settings.process_settings import is_equal

INLINE_BACKEND: Final = "module://matplotlib_inline.backend_inline"
_LAZY_RC: Final = ("backend", "backend_fallback", "interactive")
"""Parameters that change when the first figure is created."""
_FILE_BACKENDS: Final = ("agg", "cairo", "pdf", "pgf", "ps", "svg")
"""Backends that only write files. With any other backend, a job displays its figures inline."""


def _get_style(matplotlib: Any) -> dict[str, Any]:
    default = dict(dict.items(matplotlib.rcParamsDefault))  # its own methods would choose a backend
    return {
        key: value
        for key, value in dict.items(matplotlib.rcParams)
        if value is not default.get(key) and key not in _LAZY_RC and not is_equal(value, default.get(key))
    }


def _put_style(matplotlib: Any, changed: dict[str, Any]) -> None:
    default = dict(dict.items(matplotlib.rcParamsDefault))
    wanted = {key: default[key] for key in _get_style(matplotlib) if key in default} | changed
    matplotlib.rcParams.update(
        {key: value for key, value in wanted.items() if key in default and key not in _LAZY_RC}
    )


def _get_rc(matplotlib: Any) -> dict[str, Any]:
    changed = _get_style(matplotlib)
    backend = str(dict.get(matplotlib.rcParams, "backend")).lower()
    if backend in _FILE_BACKENDS:
        changed["backend"] = backend
    return changed


def _put_rc(matplotlib: Any, changed: dict[str, Any]) -> None:
    is_possible = "backend" in changed or os.environ.get("MPLBACKEND") != "agg"
    if is_possible and _get_rc(matplotlib).get("backend") != changed.get("backend"):
        matplotlib.use(changed.get("backend", INLINE_BACKEND))
    _put_style(matplotlib, changed)


SETTINGS.add("matplotlib", Setting("matplotlib rcParams", _get_rc, _put_rc))
