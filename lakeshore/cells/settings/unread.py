"""Read the settings of libraries one by one, and name those that another version keeps elsewhere."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from lakeshore.base.text import first_line

_errors: Final[dict[str, str]] = {}


@contextlib.contextmanager
def reading(label: str) -> Iterator[None]:
    """Record an error in the block for `take_notes`, and continue after the block."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - another version of the library may raise anything
        _errors[label] = first_line(f"{type(error).__name__}: {error}", 200)
    else:
        _errors.pop(label, None)


def read_each(library: str, readers: Mapping[str, Callable[[], Any]]) -> dict[str, Any]:
    """Return the results of those readers that succeed."""
    values = {}
    for name, read in readers.items():
        with reading(f"{library} setting {name!r}"):
            values[name] = read()
    return values


def take_notes(here: str, there: str) -> list[str]:
    """Return a note for each setting that could not be read since the last call."""
    notes = [
        f"the {label} could not be read in the {here} ({error}), so the {there} may have another value"
        for label, error in _errors.items()
    ]
    _errors.clear()
    return notes
