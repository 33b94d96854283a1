"""Find the user's variables among the loaded values of a call's snapshot."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from types import CellType
from typing import Any, Final

from lakeshore.analysis import suspended
from lakeshore.base.text import first_line
from lakeshore.cells.ending import Applied
from lakeshore.cells.resume.live import LeftInJob
from lakeshore.cells.resume.position import StoredFrame
from lakeshore.wire.parcel_records import Kind

_OURS: Final = ("_lakeshore_", "__lakeshore_")
"""The prefixes of the variables with which `lakeshore.cells.resume.calls.session` runs the call."""
_GENERATOR: Final = "_lakeshore_result"


def assign_locals(frames: list[StoredFrame], applied: Applied, values: dict[str, Any]) -> None:
    """Add the local variables to the job's globals in `values`, and make them the only assigned ones.

    If several running functions have a variable of one name, that of the outermost is taken.
    """
    found: dict[str, Any] = {}
    missing: dict[str, str] = {}
    for index, frame in enumerate(frames):
        for name in (*frame["variables"], *frame["cells"]):
            stored = Kind.CELL.name_for(f"frame {index}:{name}")
            if name in found or name in missing:
                continue
            if stored in applied.others:
                found[name] = applied.others[stored]
            elif (error := applied.errors.get(stored)) is not None:
                missing[name] = _failure(error)
            elif stored in applied.missing:
                missing[name] = applied.missing[stored]
    for name, value in _of_generators(values.get(_GENERATOR), set()):
        found.setdefault(name, value)

    for name in [name for name in values if name.startswith(_OURS)]:
        del values[name]
    applied.assigned = []
    applied.missing = {name: why for name, why in missing.items() if _is_users(name)}
    if _GENERATOR in applied.errors:
        applied.missing["the generator"] = _failure(applied.errors[_GENERATOR])
    for name, value in found.items():
        values.pop(name, None)  # a global of that name is hidden, even by an empty cell
        with contextlib.suppress(ValueError):  # the function has not assigned it yet
            if _is_users(name):
                values[name] = value.cell_contents if type(value) is CellType else value
                applied.assigned.append(name)


def _failure(error: BaseException) -> str:
    return first_line(f"loading it raised {type(error).__name__}: {error}", 200)


def _is_users(name: str) -> bool:
    return name.isidentifier() and not name.startswith((*_OURS, "__class__"))


def _of_generators(generator: object, seen: set[int]) -> Iterator[tuple[str, Any]]:
    """Yield the variables of a suspended generator, and then of the generators that it takes values from."""
    if type(generator) is not LeftInJob or id(generator) in seen:
        return
    seen.add(id(generator))
    position = next(iter(generator.arguments), None)
    if type(position) is not suspended.Position:  # it has finished, or a library has saved it in its own way
        return
    frame_values = generator.state
    yield from suspended.variables_among(position, frame_values).items()
    for value in frame_values:
        yield from _of_generators(value, seen)
