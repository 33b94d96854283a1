"""Find the user's variables among the loaded values of a call's snapshot."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Iterator
from types import CellType, CodeType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import suspended
from lakeshore.base.text import first_line
from lakeshore.cells.ending import Applied, variables_in
from lakeshore.cells.resume.live import LeftInJob
from lakeshore.cells.resume.position import StoredFrame
from lakeshore.wire.parcel_records import Kind

_OURS: Final = ("_lakeshore_", "__lakeshore_")
"""The prefixes of the variables with which `lakeshore.cells.resume.calls.running` runs the call."""
_GENERATOR: Final = "_lakeshore_result"


class _Scope(NamedTuple):
    """The variables of one running function or generator, and why others of them are missing."""

    code: CodeType | None
    values: dict[str, Any]
    missing: dict[str, str]

    @property
    def is_wrapper(self) -> bool:
        """Whether it takes only ``*args`` and ``**kwargs``, as the function of a decorator does."""
        if self.code is None:
            return False
        named, star, _ = inspect.getargs(self.code)
        return star is not None and not named


def assign_locals(frames: list[StoredFrame], applied: Applied, values: dict[str, Any]) -> None:
    """Add the local variables to the job's globals in `values`, and make them the only assigned ones.

    If several running functions have a variable of one name, that of the outermost is taken.
    """
    scopes = [_of_frame(index, frame, applied) for index, frame in enumerate(frames)]
    scopes += _of_generators(values.get(_GENERATOR), set())
    scopes = [scope for scope in scopes if scope.values or scope.missing]
    scopes = [scope for scope in scopes if not scope.is_wrapper] or scopes

    for name in [name for name in values if name.startswith(_OURS)]:
        del values[name]
    applied.assigned = []
    applied.missing = {}
    if _GENERATOR in applied.errors:
        applied.missing["the generator"] = _failure(applied.errors[_GENERATOR])
    taken: set[str] = set()
    for scope in scopes:
        for name in filter(_is_users, sorted({*scope.values, *scope.missing} - taken)):
            taken.add(name)
            values.pop(name, None)  # a global of that name is hidden, even by an empty cell
            if name in scope.missing:
                applied.missing[name] = scope.missing[name]
                continue
            value = scope.values[name]
            with contextlib.suppress(ValueError):  # the function has not assigned it yet
                values[name] = value.cell_contents if type(value) is CellType else value
                applied.assigned.append(name)


def assign_script_variables(frames: list[StoredFrame], applied: Applied, values: dict[str, Any]) -> None:
    """Add the globals of the scripts that a cell is running, as ``%run`` would once the script has ended."""
    for scope in (_of_frame(index, frame, applied) for index, frame in enumerate(frames)):
        if scope.code is not None:
            continue
        found = variables_in(scope.values)
        values.update(found)
        applied.assigned += [name for name in found if name not in applied.assigned]
        applied.missing.update(scope.missing)


def _of_frame(index: int, frame: StoredFrame, applied: Applied) -> _Scope:
    prefix = Kind.CELL.name_for(f"frame {index}:")  # as in `position.capture`
    scope = _Scope(applied.others.get(f"{prefix}the code"), {}, {})
    for name in (*frame["variables"], *frame["cells"]):
        stored = prefix + name
        if stored in applied.missing:
            scope.missing[name] = applied.missing[stored]
        elif stored in applied.errors:
            scope.missing[name] = _failure(applied.errors[stored])
        elif stored in applied.others:
            scope.values[name] = applied.others[stored]
    script = applied.others.get(f"{prefix}the script")
    if scope.code is None and script is not None:
        script.names.update(scope.values)  # the methods of a loaded model need the script's globals
    return scope


def _of_generators(generator: object, seen: set[int]) -> Iterator[_Scope]:
    """Yield the scope of a suspended generator, and then of the generators that it takes values from."""
    if type(generator) is not LeftInJob or id(generator) in seen:
        return
    seen.add(id(generator))
    position = next(iter(generator.arguments), None)
    if type(position) is not suspended.Position:  # it has finished, or a library has saved it in its own way
        return
    yield _Scope(position.code, suspended.variables_among(position, generator.state), {})
    for value in generator.state:
        yield from _of_generators(value, seen)


def _failure(error: BaseException) -> str:
    return first_line(f"loading it raised {type(error).__name__}: {error}", 200)


def _is_users(name: str) -> bool:
    return name.isidentifier() and not name.startswith(_OURS) and name != "__class__"
