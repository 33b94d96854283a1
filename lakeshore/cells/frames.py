"""Record the frames of a cell's error in its job, so that ``%debug`` can show them in the notebook.

The cost is bounded, whatever the frames hold. A variable of the notebook is recorded by name, and a large
array by a summary, even within another object. `lakeshore.cell_jobs.debugging` loads the records.
"""

from __future__ import annotations

import contextlib
import linecache
import math
import os
import pickle
import sys
import traceback
import warnings
from collections.abc import Mapping
from types import FrameType, FunctionType, ModuleType
from typing import Any, Final, TypedDict

from lakeshore.analysis.bytecode import named_parameters
from lakeshore.analysis.modules import is_users_definition, is_users_module
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base import panics
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Trait
from lakeshore.cells import arrays
from lakeshore.cells.clients import credentials, kinds, search
from lakeshore.cells.descriptions import describe
from lakeshore.cells.ending import variables_in
from lakeshore.cells.pickling.picklers import TooLarge
from lakeshore.functions.pickler import BoundedFile

_MOST_FRAMES: Final = 100
_VALUE_BYTES: Final = 2**20
_TOTAL_BYTES: Final = 4 * _VALUE_BYTES
"""The limit for all values. Those that turned out to be too large count too, which bounds the time."""
_MOST_ITEMS: Final = 50_000
"""An array, a container or a string with more items than this is summarized."""
_CONTEXT_LINES: Final = 10
_SHORTEST_CREDENTIAL: Final = 8
_HIDDEN_PACKAGES: Final = ("lakeshore", "IPython")
_SIZED: Final = (str, bytes, bytearray, list, tuple, dict, set, frozenset)
_LARGE: Final = "it is too large"


class Summary(TypedDict):
    """What is known about a value that was not recorded, or that cannot be loaded.

    Attributes
    ----------
    reason : str
        Why the value is missing.
    facts : dict
        The ``shape``, ``ndim``, ``dtype`` and ``device`` of an array or a table.
    variable : str or None
        The variable of the notebook that has this value.
    """

    description: str
    reason: str
    facts: dict[str, Any]
    variable: str | None


class Value(TypedDict):
    """The value of a local variable. The persistent ids in its pickle are indexes into `parts`."""

    summary: Summary
    pickled: bytes | None
    parts: list[Summary]


class Frame(TypedDict):
    """One frame of a traceback.

    Attributes
    ----------
    module : str or None
        The module of its globals, or None for the notebook.
    arguments : list of str
        The names of its parameters.
    values : dict or None
        Its local variables, or None if they are the notebook's variables.
    excerpt : dict
        The source around `line`, by line number. The kernel's machine may lack the file.
    """

    file: str
    name: str
    first_line: int
    line: int
    module: str | None
    arguments: list[str]
    values: dict[str, Value] | None
    excerpt: dict[int, str]


def frames_of(error: BaseException, namespace: dict[str, Any]) -> list[Frame]:
    """Return the frames of an error, outermost first, without those of lakeshore and IPython."""
    found = [
        (frame, line)
        for frame, line in traceback.walk_tb(error.__traceback__)
        if registry.package_of(frame.f_globals.get("__name__")) not in _HIDDEN_PACKAGES
    ]
    if len(found) > _MOST_FRAMES:  # a runaway recursion
        del found[_MOST_FRAMES // 2 : -_MOST_FRAMES // 2]
    recorder = _Recorder(namespace)
    # The user's innermost frames matter most, so they use the limited space first.
    by_importance = sorted((frame for frame, _ in found[::-1]), key=lambda frame: not _is_users(frame))
    values = {frame: recorder.locals_of(frame) for frame in by_importance}
    return [_frame(frame, line, values[frame], namespace) for frame, line in found]


def _frame(
    frame: FrameType, line: int | None, values: dict[str, Value] | None, namespace: dict[str, Any]
) -> Frame:
    code = frame.f_code
    line = line or code.co_firstlineno
    numbers = range(max(1, line - _CONTEXT_LINES), line + _CONTEXT_LINES + 1)
    excerpt = {number: linecache.getline(code.co_filename, number) for number in numbers}
    arguments = named_parameters(code)
    return Frame(
        file=code.co_filename,
        name=code.co_name,
        first_line=code.co_firstlineno,
        line=line,
        module=None if frame.f_globals is namespace else str(frame.f_globals.get("__name__")),
        arguments=[name for name in arguments if name in (values or ())],
        values=values,
        excerpt={number: text for number, text in excerpt.items() if text},
    )


def _is_users(frame: FrameType) -> bool:
    return is_users_module(frame.f_globals.get("__name__"))


class _Recorder:
    """Records the values of one traceback. A value that several frames have is recorded once."""

    def __init__(self, namespace: dict[str, Any]) -> None:
        self._namespace = namespace
        variables = variables_in(namespace)
        self._names = {id(value): name for name, value in variables.items() if type(value) not in ATOMS}
        self._credentials = [
            value
            for name, value in os.environ.items()
            if len(value) >= _SHORTEST_CREDENTIAL and is_possible_credential(name, value)
        ]
        self._credentials += search.credentials_in(list(kinds.known.values()))
        self._credentials += credentials.memory.received
        self._room = _TOTAL_BYTES
        self._recorded: dict[int, Value] = {}

    def locals_of(self, frame: FrameType) -> dict[str, Value] | None:
        """Return the local variables of a frame, or None if they are the notebook's variables."""
        names = frame.f_locals
        if names is self._namespace:
            return None
        is_users = _is_users(frame)
        variables = variables_in(names if isinstance(names, Mapping) else {})
        return {
            name: self._value(value, is_users=is_users)
            for name, value in variables.items()
            if name.isidentifier()
        }

    def _value(self, value: object, *, is_users: bool) -> Value:
        # A library's strings and objects may hold credentials that the user has never seen.
        if not is_users and not _is_data(value):
            summary = self._summary(value, "it belongs to a library")
            return Value(summary=summary, pickled=None, parts=[])
        if id(value) not in self._recorded:  # the frames keep their values alive
            self._recorded[id(value)] = self._pickle(value)
        return self._recorded[id(value)]

    def _pickle(self, value: object) -> Value:
        # Numbers and short strings fit even after large values have used up the space.
        file = BoundedFile(min(_VALUE_BYTES, max(self._room, 200)), TooLarge)
        pickler = _Pickler(file, self)
        try:
            with warnings.catch_warnings(action="ignore"):
                pickler.dump(value)
        except panics.or_errors() as error:  # a user's object may raise anything
            reason = _LARGE if isinstance(error, TooLarge) else "it cannot be pickled"
            return Value(summary=self._summary(value, reason), pickled=None, parts=[])
        finally:
            self._room -= file.tell()
        summary = self._summary(value, "it cannot be loaded in the notebook")
        return Value(summary=summary, pickled=file.getvalue(), parts=pickler.parts)

    def stand_in_for(self, obj: Any) -> Summary | None:
        """Return the summary that replaces an object in a pickle, or None to pickle the object."""
        kind = type(obj)
        if kind in _SIZED and len(obj) > _MOST_ITEMS:
            return self._summary(obj, _LARGE)
        if kind in (str, bytes) and any(each in search.as_text(obj) for each in self._credentials):
            return self._summary(obj, "it may contain a credential")
        if kind in ATOMS:
            return None
        facts = _facts_of(obj)
        if facts.get("device", "cpu") != "cpu":  # a copy would report the wrong device
            summary = self._summary(obj, f"it is on {facts['device']}")
            summary["variable"] = None
            return summary
        if id(obj) in self._names:
            return self._summary(obj, "the job did not return it")
        if math.prod(facts.get("shape", ())) > _MOST_ITEMS:
            return self._summary(obj, _LARGE)
        if not _is_cheap_to_pickle(obj):
            return self._summary(obj, "it cannot be copied")
        return None

    def _summary(self, value: object, reason: str) -> Summary:
        variable = self._names.get(id(value))
        return Summary(description=describe(value), reason=reason, facts=_facts_of(value), variable=variable)


class _Pickler(pickle.Pickler):
    def __init__(self, file: BoundedFile, recorder: _Recorder) -> None:
        super().__init__(file, protocol=4)
        self.parts: list[Summary] = []
        self._recorder = recorder

    def persistent_id(self, obj: object) -> int | None:
        summary = self._recorder.stand_in_for(obj)
        if summary is None:
            return None
        self.parts.append(summary)
        return len(self.parts) - 1

    def reducer_override(self, obj: Any) -> Any:
        if arrays.is_tensor(obj) and obj.untyped_storage().nbytes() > obj.nbytes:
            # PyTorch would pickle all the memory that this tensor is a view of.
            return obj.detach().clone().__reduce_ex__(4)
        return NotImplemented


def _is_data(value: object) -> bool:
    """Return whether a value is a number, an array, a table or an instance of one of the user's classes."""
    kind = type(value)
    if kind in ATOMS:
        return kind not in (str, bytes)
    return registry.has_trait(kind.__module__, Trait.HAS_SHAPES) or is_users_definition(kind)


def _facts_of(value: Any) -> dict[str, Any]:
    facts: dict[str, Any] = {}
    if registry.has_trait(type(value).__module__, Trait.HAS_SHAPES):
        with contextlib.suppress(Exception):  # most objects lack some of these attributes
            facts["shape"] = tuple(map(int, value.shape))
            facts["ndim"] = len(facts["shape"])
            facts["dtype"] = str(value.dtype)
            facts["device"] = str(value.device)
    return facts


def _is_cheap_to_pickle(obj: Any) -> bool:
    """Return whether pickling an object needs no library's own code, which may save a whole model first."""
    kind = type(obj)
    if issubclass(kind, (type, FunctionType)):  # it is pickled by name
        return "<" not in obj.__qualname__
    if issubclass(kind, ModuleType):
        return False
    for owner in kind.__mro__:
        package = registry.package_of(owner.__module__)
        is_known = package in sys.stdlib_module_names or registry.has_trait(package, Trait.HAS_SHAPES)
        has_hook = not vars(owner).keys().isdisjoint(("__reduce__", "__reduce_ex__", "__getstate__"))
        if has_hook and not is_known and not is_users_definition(owner):
            return False
    return True
