"""Record the frames of a job's error, so that ``%debug`` can show them in a notebook.

The cost is bounded, whatever the frames hold. A large array or a possible credential is recorded by a
summary, even within another object. The notebook that waits for a cell gets the cell's variables, so for it
they are recorded by name. `lakeshore.cell_jobs.debugging` loads the records.
"""

from __future__ import annotations

import contextlib
import linecache
import os
import pickle
import sys
import threading
import time
import traceback
import warnings
from collections.abc import Mapping
from types import FrameType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple, NotRequired, TypedDict

from lakeshore import wire
from lakeshore.analysis.bytecode import (
    globals_assigned,
    globals_read,
    identifiers,
    is_function,
    named_parameters,
)
from lakeshore.analysis.modules import MAIN_MODULES, is_users_definition, is_users_module
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base import panics
from lakeshore.base.credentials import has_credential_form, is_possible_credential, redacted
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Trait
from lakeshore.base.text import encodable
from lakeshore.cells import arrays
from lakeshore.cells.clients import credentials, kinds, search
from lakeshore.cells.descriptions import describe
from lakeshore.cells.ending import variables_in
from lakeshore.cells.frame_copies import COPIES, CREDENTIAL, LARGE, MOST_ITEMS, Examiner, facts_of
from lakeshore.cells.pickling.picklers import TooLarge
from lakeshore.functions.pickler import BoundedFile
from lakeshore.tracking import accesses
from lakeshore.worker.outcome import PACKAGE

_MOST_FRAMES: Final = 100
"""The limit for an error, and again for all its causes together."""
_MOST_CAUSES: Final = 10
_VALUE_BYTES: Final = 2**20
_TOTAL_BYTES: Final = 4 * _VALUE_BYTES
"""The limit for all values. Those that turned out to be too large count too, which bounds the time."""
_STORED_BYTES: Final = 2**20
"""The same limit for the frames that are stored with every job that fails."""
_SECONDS: Final = 2.0
"""After this time, the remaining objects are summarized."""
_SMALL_BYTES: Final = 200
_MOST_VARIABLES: Final = 300
_MOST_PARTS: Final = 1000
_PART_BYTES: Final = 100
_LONGEST_LINE: Final = 500
_MOST_ARGUMENTS: Final = 10
_LONGEST_MESSAGE: Final = 100
_CONTEXT_LINES: Final = 10
_SHORTEST_CREDENTIAL: Final = 8
_HIDDEN_PACKAGES: Final = ("lakeshore", "IPython")
_SIZED: Final = (str, list, tuple, dict, set, frozenset)
_BINARY: Final = (bytes, bytearray)
_CODE: Final = (type, FunctionType, ModuleType)
_EVENT_LOOP: Final = ("asyncio", "selectors", "contextlib")
_RECORDED: Final = "_lakeshore_frames"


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
    definition : list of str
        The module and the name of a class or function of the user, of which the job may have had a copy.
    """

    description: str
    reason: str
    facts: dict[str, Any]
    variable: str | None
    definition: NotRequired[list[str]]


class Value(TypedDict):
    """The value of a local variable. The persistent ids in its pickle are indexes into `parts`.

    Variables that are the same object have the same `identity`. Only one of them needs to have the pickle.
    """

    summary: Summary
    pickled: bytes | None
    parts: list[Summary]
    identity: NotRequired[int]


class Raised(TypedDict):
    """An exception of a chain: the name of its class, the text of its arguments, and its frames."""

    name: str
    arguments: str
    frames: list[Frame]


class Frame(TypedDict):
    """One frame of a traceback.

    Attributes
    ----------
    module : str or None
        The module of its globals, or None for the notebook.
    arguments : list of str
        The names of its parameters.
    values : dict or None
        Its local variables, or None if they are its global variables.
    globals : dict
        The global variables that its code uses, unless the notebook gets the job's variables.
    excerpt : dict
        The source around `line`, by line number. The kernel's machine may lack the file.
    chain : list of Raised
        In the last frame of a job's error: that error, without its frames, and then its causes.
    """

    file: str
    name: str
    first_line: int
    line: int
    module: str | None
    arguments: list[str]
    values: dict[str, Value] | None
    globals: NotRequired[dict[str, Value]]
    excerpt: dict[int, str]
    chain: NotRequired[list[Raised]]


def frames_of(error: BaseException, namespace: dict[str, Any] | None = None) -> list[Frame]:
    """Return the frames of an error, outermost first, without those of lakeshore and IPython.

    `namespace` has the variables of a cell, if the reader will have them too.
    """
    own = _places_of(error, _MOST_FRAMES)
    if not own:
        return []
    causes = _causes_of(error)
    tracebacks = [own, *(_places_of(cause, _MOST_FRAMES // len(causes)) for cause in causes)]
    # The user's innermost frames matter most, so they use the limited space first.
    frames = list(dict.fromkeys(frame for places in tracebacks for frame, _ in reversed(places)))
    of_user = _of_user(frames, outermost=own[0][0])
    by_importance = sorted(frames, key=lambda frame: frame not in of_user)
    recorder = _Recorder(namespace, by_importance, of_user)
    values = {frame: recorder.locals_of(frame) for frame in by_importance}
    used = {frame: recorder.globals_of(frame) for frame in frames}
    records, *of_causes = (
        [recorder.frame(frame, line, values[frame], used[frame]) for frame, line in places]
        for places in tracebacks
    )
    records[-1]["chain"] = [recorder.raised(error, []), *map(recorder.raised, causes, of_causes)]
    return records


def _places_of(error: BaseException, limit: int) -> list[tuple[FrameType, int]]:
    found = [(frame, line) for frame, line in traceback.walk_tb(error.__traceback__) if _is_shown(frame)]
    while found and registry.package_of(found[0][0].f_globals.get("__name__")) in _EVENT_LOOP:
        del found[0]
    if len(found) > limit:  # a runaway recursion
        del found[limit // 2 : -limit // 2]
    return found


def _causes_of(error: BaseException) -> list[BaseException]:
    """Return the exceptions that a traceback shows before this one, beginning with the nearest."""
    chain = [error]
    while len(chain) <= _MOST_CAUSES:
        last = chain[-1]
        cause = last.__cause__
        if cause is None and not last.__suppress_context__:
            cause = last.__context__
        if cause is None or any(cause is each for each in chain):
            break
        chain.append(cause)
    return chain[1:]


def _arguments_of(error: BaseException) -> str:
    """Return the start of an exception's arguments, or of its message if their repr may be costly."""
    with contextlib.suppress(Exception):  # a user's exception may raise anything
        is_plain = all(type(each) in (str, int, float) for each in error.args)
        arguments = error.args[:_MOST_ARGUMENTS] if is_plain else (str(error),)
        return ", ".join(repr(each[:_LONGEST_LINE] if type(each) is str else each) for each in arguments)
    return "..."


def packed_frames(error: BaseException) -> bytes | None:
    """Return the frames to store with a job that has raised this error, or None if it has none."""
    if _RECORDED in vars(error):
        recorded: bytes | None = vars(error).pop(_RECORDED)
        return recorded
    with accesses.unobserved():  # the source files that this reads are no inputs of the job
        frames = frames_of(error)
    return wire.pack(frames) if frames else None


def record_early(error: BaseException) -> None:
    """Prepare the result of `packed_frames`, because the variables of a cell are about to be freed."""
    vars(error)[_RECORDED] = packed_frames(error)


def _is_shown(frame: FrameType) -> bool:
    is_generated = frame.f_code.co_filename.startswith(PACKAGE)
    return not is_generated and registry.package_of(frame.f_globals.get("__name__")) not in _HIDDEN_PACKAGES


def _of_user(frames: list[FrameType], outermost: FrameType) -> set[FrameType]:
    """Return the frames of the user's code. The job function's package counts, even if it is installed."""
    modules = [frame.f_globals.get("__name__") for frame in frames]
    package = registry.package_of(outermost.f_globals.get("__name__"))
    is_library = package in sys.stdlib_module_names or package in registry.packages()
    return {
        frame
        for frame, module in zip(frames, modules, strict=True)
        if is_users_module(module) or (not is_library and registry.package_of(module) == package)
    }


def _variables(names: object) -> dict[str, Any]:
    """Return the variables of a frame, without those that its save points have added."""
    variables = variables_in(names if isinstance(names, Mapping) else {})
    shown = [name for name in variables if name.isidentifier() and not name.startswith("_lakeshore_")]
    return {name: variables[name] for name in shown[:_MOST_VARIABLES]}


def _used_globals(frame: FrameType) -> dict[str, Any]:
    """Return the global variables that a frame's code reads or assigns, other than code."""
    code = frame.f_code
    mentioned = globals_read(code) | (globals_assigned(code) if is_function(code) else identifiers(code))
    names = sorted(mentioned & frame.f_globals.keys())
    used = _variables({name: frame.f_globals[name] for name in names})
    return {name: value for name, value in used.items() if not issubclass(type(value), _CODE)}


class _Withheld(NamedTuple):
    """Takes the place of a possible credential in the copy of a dict."""

    summary: Summary


class _Recorder:
    """Records the values of one traceback. A value that several frames have is recorded once."""

    def __init__(
        self, namespace: dict[str, Any] | None, frames: list[FrameType], of_user: set[FrameType]
    ) -> None:
        self._namespace = namespace
        self._of_user = of_user
        variables = variables_in(namespace or {})
        self._names = {id(value): name for name, value in variables.items() if type(value) not in ATOMS}
        self._deadline = time.monotonic() + _SECONDS
        self._room = _STORED_BYTES if namespace is None else _TOTAL_BYTES
        self._value_bytes = min(_VALUE_BYTES, self._room // 2)
        self._recorded: dict[tuple[int, bool], tuple[object, Value]] = {}
        self._verdicts: dict[tuple[str, int], bool] = {}
        self._credentials = [
            value
            for name, value in os.environ.items()
            if len(value) >= _SHORTEST_CREDENTIAL and is_possible_credential(name, value)
        ]
        self._credentials += search.credentials_in(list(kinds.known.values()))
        self._credentials += credentials.memory.received
        for frame in frames:
            self._find_credentials(_variables(frame.f_locals))
            if frame in of_user:
                self._find_credentials(_used_globals(frame))
        self._credentials = list(dict.fromkeys(self._credentials))

    def _find_credentials(self, variables: Mapping[str, Any], depth: int = 3) -> None:
        """Note the texts that their names give away, since other variables may have them too."""
        for name, value in variables.items():
            if type(value) in (str, bytes) and len(value) <= _LONGEST_LINE and self._is_secret(name, value):
                self._credentials.append(search.as_text(value))
            elif depth and (entries := _entries_of(name, value)) and self._is_secret(name, value):
                self._find_credentials(entries, depth - 1)

    def _is_secret(self, name: str, value: object) -> bool:
        key = name, id(value)  # the frames keep their values alive
        if key not in self._verdicts:
            is_late = type(value) not in ATOMS and time.monotonic() > self._deadline  # it will be summarized
            self._verdicts[key] = not is_late and is_possible_credential(name, value)
        return self._verdicts[key]

    def _has_credential(self, text: str) -> bool:
        if len(text) < _SHORTEST_CREDENTIAL:
            return text in self._credentials
        is_known = any(each in text for each in self._credentials if len(each) >= _SHORTEST_CREDENTIAL)
        return is_known or (len(text) >= 2 * _SHORTEST_CREDENTIAL and has_credential_form(text))

    def raised(self, error: BaseException, frames: list[Frame]) -> Raised:
        """Return the record of an exception."""
        arguments = encodable(_arguments_of(error))
        arguments = "..." if self._has_credential(arguments) else arguments[:_LONGEST_MESSAGE]
        return Raised(name=encodable(type(error).__name__), arguments=arguments, frames=frames)

    def frame(
        self, frame: FrameType, line: int | None, values: dict[str, Value] | None, used: dict[str, Value]
    ) -> Frame:
        """Return the record of a frame."""
        code = frame.f_code
        line = line or code.co_firstlineno
        numbers = range(max(1, line - _CONTEXT_LINES), line + _CONTEXT_LINES + 1)
        excerpt = {number: linecache.getline(code.co_filename, number) for number in numbers}
        module = frame.f_globals.get("__name__")
        return Frame(
            file=encodable(code.co_filename),
            name=code.co_name,
            first_line=code.co_firstlineno,
            line=line,
            module=None if frame.f_globals is self._namespace or module in MAIN_MODULES else str(module),
            arguments=[name for name in named_parameters(code) if name in (values or ())],
            values=values,
            globals=used,
            excerpt={number: _shown_line(text) for number, text in excerpt.items() if text},
        )

    def locals_of(self, frame: FrameType) -> dict[str, Value] | None:
        """Return the local variables of a frame, or None if they are the notebook's variables."""
        names = frame.f_locals
        if names is frame.f_globals and names.get("__name__") in MAIN_MODULES:
            return None
        is_users = frame in self._of_user
        return {
            name: self._value(name, value, is_users=is_users) for name, value in _variables(names).items()
        }

    def globals_of(self, frame: FrameType) -> dict[str, Value]:
        """Return the global variables that a frame of the user's code uses, unless the reader has them."""
        if frame not in self._of_user or self._namespace is not None:
            return {}
        return {name: self._value(name, value, is_users=True) for name, value in _used_globals(frame).items()}

    def _value(self, name: str, value: object, *, is_users: bool) -> Value:
        # A library's strings and objects may hold credentials that the user has never seen.
        if not is_users and not _is_data(value):
            summary = self._summary(value, "it belongs to a library")
            return Value(summary=summary, pickled=None, parts=[])
        shown = value if id(value) in self._names else self._without_credentials(name, value)
        if type(shown) is _Withheld:
            return Value(summary=shown.summary, pickled=None, parts=[])
        key = id(value), shown is value
        if key not in self._recorded:
            recorded = self._pickle(shown)
            recorded["identity"] = len(self._recorded)
            self._recorded[key] = value, recorded
            return recorded
        _, recorded = self._recorded[key]
        if self._namespace is None:  # unlike a pickle, packed frames would repeat a value that they share
            return {**recorded, "pickled": None, "parts": []}
        return recorded

    def _without_credentials(self, name: str, value: Any, depth: int = 3) -> object:
        """Return a value, or a copy of a dict without its possible credentials, or else a `_Withheld`."""
        if not self._is_secret(name, value):
            return value
        entries = _entries_of(name, value) if depth and type(value) is dict else None
        if entries:
            items = [self._without_credentials(*entry, depth - 1) for entry in entries.items()]
            if any(new is not old for new, old in zip(items, value.values(), strict=True)):
                return dict(zip(value, items, strict=True))
        return _Withheld(
            Summary(description=type(value).__name__, reason=CREDENTIAL, facts={}, variable=None)
        )

    def _pickle(self, value: object) -> Value:
        # Numbers and short strings fit even after large values have used up the space.
        limit_bytes = min(self._value_bytes, max(self._room, _SMALL_BYTES))
        file = BoundedFile(limit_bytes, TooLarge)
        pickler = _Pickler(file, self, Examiner(limit_bytes))
        # The filters belong to the whole process, which may be a kernel that is running a cell.
        is_alone = threading.current_thread() is threading.main_thread()
        try:
            with warnings.catch_warnings(action="ignore") if is_alone else contextlib.nullcontext():
                pickler.dump(value)
        except panics.or_errors() as error:  # a user's object may raise anything
            reason = LARGE if isinstance(error, TooLarge) else "it cannot be pickled"
            return Value(summary=self._summary(value, reason), pickled=None, parts=[])
        finally:
            self._room -= file.tell() + _PART_BYTES * len(pickler.parts)
        summary = self._summary(value, "it cannot be loaded in the notebook")
        return Value(summary=summary, pickled=file.getvalue(), parts=pickler.parts)

    def stand_in_for(self, obj: Any, examiner: Examiner) -> Summary | None:
        """Return the summary that replaces an object in a pickle, or None to pickle the object."""
        kind = type(obj)
        if kind is _Withheld:
            summary: Summary = obj.summary
            return summary
        if kind in _SIZED and len(obj) > MOST_ITEMS:
            return self._summary(obj, LARGE)
        if kind in _BINARY and len(obj) > examiner.limit_bytes:  # the data of an array or an image
            return self._summary(obj, LARGE)
        if (kind is str or kind in _BINARY) and self._has_credential(search.as_text(obj)):
            return self._summary(obj, CREDENTIAL)
        if kind in ATOMS:
            return None
        if time.monotonic() > self._deadline:
            return self._summary(obj, "recording the frames took too long")
        device = facts_of(obj).get("device", "cpu")
        if device != "cpu":
            if not arrays.is_tensor(obj):  # its own pickle would need that device
                return self._summary(obj, f"it is on {device}") | {"variable": None}
            objection = examiner.objection_to(obj)
            # The notebook's variable may be on another device.
            return None if objection is None else self._summary(obj, objection) | {"variable": None}
        if id(obj) in self._names:
            return self._summary(obj, "the job did not return it")
        if self._namespace is None and issubclass(kind, (type, FunctionType)) and _may_be_copy(obj):
            summary = self._summary(obj, "this notebook does not define it")
            summary["definition"] = [obj.__module__, obj.__qualname__]
            return summary
        objection = examiner.objection_to(obj)
        return None if objection is None else self._summary(obj, objection)

    def _summary(self, value: object, reason: str) -> Summary:
        variable = self._names.get(id(value))
        return Summary(description=describe(value), reason=reason, facts=facts_of(value), variable=variable)


class _Pickler(pickle.Pickler):
    def __init__(self, file: BoundedFile, recorder: _Recorder, examiner: Examiner) -> None:
        super().__init__(file, protocol=4)
        self.parts: list[Summary] = []
        self._recorder = recorder
        self._examiner = examiner

    def persistent_id(self, obj: object) -> int | None:
        summary = self._recorder.stand_in_for(obj, self._examiner)
        if summary is None:
            return None
        if summary in self.parts[-1:]:  # such as the class of each item of a list
            return len(self.parts) - 1
        if len(self.parts) >= _MOST_PARTS:
            raise TooLarge
        self.parts.append(summary)
        return len(self.parts) - 1

    def reducer_override(self, obj: Any) -> Any:
        reduce = COPIES.for_class(type(obj))
        return (reduce and reduce(obj)) or NotImplemented


def _may_be_copy(definition: Any) -> bool:
    """Return whether a class or function may have been sent by value, so that pickle would not find it."""
    module = definition.__module__
    return type(module) is str and (is_users_module(module) or module not in sys.modules)


def _entries_of(name: str, value: Any) -> dict[str, Any] | None:
    """Return the items of a small dict or the attributes of a user's object, by their dotted names."""
    if type(value) is not dict and is_users_definition(type(value)):
        with contextlib.suppress(AttributeError):  # it has slots
            value = object.__getattribute__(value, "__dict__")
    if type(value) is not dict or len(value) > _MOST_VARIABLES or any(type(key) is not str for key in value):
        return None
    return {f"{name}.{key}": item for key, item in value.items()}


def _shown_line(text: str) -> str:
    text = encodable(text[:_LONGEST_LINE].rstrip("\n"))
    return f"{redacted(text) if has_credential_form(text) else text}\n"


def _is_data(value: object) -> bool:
    """Return whether a value is a number, an array, a table or an instance of one of the user's classes."""
    kind = type(value)
    if kind in ATOMS:
        return kind not in (str, bytes)
    return registry.has_trait(getattr(kind, "__module__", ""), Trait.HAS_SHAPES) or is_users_definition(kind)
