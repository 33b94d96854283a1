"""Rebuild the frames that `lakeshore.cells.frames` has recorded in a job, so that pdb can open them."""

from __future__ import annotations

import ast
import contextlib
import functools
import importlib
import io
import linecache
import pickle
import sys
import traceback
from itertools import pairwise
from pathlib import PurePath
from types import CodeType, FrameType, FunctionType, TracebackType
from typing import TYPE_CHECKING, Any, Final

from lakeshore.analysis.bytecode import inner_codes
from lakeshore.analysis.modules import MAIN_MODULES
from lakeshore.base.text import visible

if TYPE_CHECKING:
    from lakeshore.cells.frames import Frame, Raised, Summary, Value

_HARMLESS: Final = frozenset(("complex", "frozenset", "range", "set", "slice"))
"""The built-in classes that a pickle may use even if somebody else has written it."""
_UNTRUSTED: Final = "loading it could run another user's code; add --allow-pickled to %lakeshore debug"
_LAST_LINE: Final = 10**6


class NotRecorded:
    """Stands for a local value of a job that is not available. It has an array's shape, dtype and device."""

    def __init__(self, summary: Summary) -> None:
        vars(self).update(summary["facts"])
        self._summary = summary

    def __repr__(self) -> str:
        summary = self._summary
        description = summary["description"]
        if "dtype" in summary["facts"]:
            description += f", {summary['facts']['dtype']}"
        return f"<{description}; not available because {summary['reason']}>"

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        raise AttributeError(f"cannot read {name!r} of {self!r}")

    def _refuse(self, *_: object) -> Any:
        raise TypeError(f"cannot use {self!r}")

    # The defaults of the first two would give answers that the real value may not give.
    __bool__ = __eq__ = __len__ = __iter__ = __getitem__ = __call__ = _refuse
    __hash__ = object.__hash__


class _Attributes:
    """The base of a class that stands for one which this kernel lacks. Its objects have only attributes."""

    def __repr__(self) -> str:
        attributes = ", ".join(f"{name}={value!r}" for name, value in vars(self).items())
        return f"{type(self).__name__}({attributes})"


class _Error(Exception):
    """Stands for an exception of a job, of which the debugger shows only the repr and the frames."""

    def __repr__(self) -> str:
        return str(self)


class RebuiltFrames:
    """The recorded frames of an error, and the values that the notebook's variables in them had then.

    Unless the records are `is_trusted`, only the values of built-in types are loaded.
    """

    def __init__(self, frames: list[Frame], namespace: dict[str, Any], *, is_trusted: bool = True) -> None:
        self._frames = frames
        self._namespace = namespace
        self._is_trusted = is_trusted
        self._chain: list[Raised] = [{"name": "Exception", "arguments": "", "frames": []}]  # of an old worker
        self._chain = frames[-1].get("chain") or self._chain
        every = frames + [frame for raised in self._chain for frame in raised["frames"]]
        scopes = [scope for frame in every for scope in (frame["values"], frame.get("globals")) if scope]
        values = [value for scope in scopes for value in scope.values()]
        self._pickled = {each["identity"]: each for each in values if "identity" in each and each["pickled"]}
        self._loaded: dict[int, Any] = {}
        names = {each["variable"] for value in values for each in value["parts"]}
        names |= {value["summary"]["variable"] for value in values if value["pickled"] is None}
        self._variables = {name: namespace[name] for name in names if name is not None and name in namespace}

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as None, so that a job can receive the error."""
        return type(None), ()

    @functools.cached_property
    def error(self) -> Exception:
        """An exception that looks like the job's in the debugger, with its traceback and its causes."""
        errors = [_Error(visible(f"{raised['name']}({raised['arguments']})")) for raised in self._chain]
        errors[0].__traceback__ = self._traceback_of(self._frames)
        for (effect, cause), raised in zip(pairwise(errors), self._chain[1:], strict=True):
            effect.__cause__ = cause.with_traceback(self._traceback_of(raised["frames"]))
        return errors[0]

    def _traceback_of(self, records: list[Frame]) -> TracebackType | None:
        """Return a traceback of new frames, which have the places and the values of the recorded ones."""
        rebuilt = None
        for record in reversed(records):
            frame = self._rebuild(record, _file_for(record))
            rebuilt = TracebackType(rebuilt, frame, frame.f_lasti, record["line"])
        return rebuilt

    def _rebuild(self, record: Frame, file: str) -> FrameType:
        """Return a frame that has ended at the recorded line, by running code that only raises there."""
        names = self._namespace
        if record["module"] is not None:
            module = sys.modules.get(record["module"])
            names = {"__name__": record["module"], **getattr(module, "__dict__", {})}
        if record.get("globals"):
            names = names | {name: self._load(value) for name, value in record["globals"].items()}
        values = {name: self._load(value) for name, value in (record["values"] or {}).items()}
        code = _raising_code(record, file)
        try:
            if record["values"] is None:
                exec(code, names)  # noqa: S102 - our own code
            else:
                FunctionType(code, names)(*(values[name] for name in record["arguments"]))
        except AssertionError as error:
            *_, (frame, _) = traceback.walk_tb(error.__traceback__)
        frame.f_locals.update(values)
        return frame

    def _load(self, value: Value) -> Any:
        """Return a value. Variables that were one object in the job get one object."""
        identity = value.get("identity")
        if identity is None:
            return self._unpickle(value)
        if identity not in self._loaded:
            self._loaded[identity] = self._unpickle(self._pickled.get(identity, value))
        return self._loaded[identity]

    def _unpickle(self, value: Value) -> Any:
        summary = value["summary"]
        if value["pickled"] is None:
            return self._stand_in(summary)
        kind = _Unpickler if self._is_trusted else _WaryUnpickler
        with contextlib.suppress(Exception):  # loading runs the user's code, and may import any package
            return kind(value["pickled"], list(map(self._stand_in, value["parts"]))).load()
        if not self._is_trusted:
            return NotRecorded({**summary, "reason": _UNTRUSTED})
        # A part that was left out, such as the data of a table, is the likely reason.
        reasons = (
            each["reason"] for each in value["parts"] if not (each["variable"] or "definition" in each)
        )
        return NotRecorded({**summary, "reason": next(reasons, summary["reason"])})

    def _stand_in(self, summary: Summary) -> Any:
        if not self._is_trusted:  # a pickle can call whatever it is given
            return NotRecorded(summary)
        if "definition" in summary:
            return self._definition(summary)
        return self._variables.get(summary["variable"] or "", NotRecorded(summary))

    def _definition(self, summary: Summary) -> Any:
        """Return this kernel's version of one of the user's classes or functions."""
        module, qualname = summary["definition"]
        first, *inner = qualname.split(".")
        with contextlib.suppress(Exception):  # an import may raise anything
            names = self._namespace if module in MAIN_MODULES else vars(importlib.import_module(module))
            found = functools.reduce(getattr, inner, names[first])
            if isinstance(found, (type, FunctionType)):
                return found
        if summary["description"] == "class":
            return type(qualname.rpartition(".")[2], (_Attributes,), {})
        return NotRecorded(summary)


class _Unpickler(pickle.Unpickler):
    def __init__(self, pickled: bytes, parts: list[Any]) -> None:
        super().__init__(io.BytesIO(pickled))
        self._parts = parts

    def persistent_load(self, index: int) -> Any:
        return self._parts[index]


class _WaryUnpickler(_Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if module != "builtins" or name not in _HARMLESS:
            raise pickle.UnpicklingError(_UNTRUSTED)
        return super().find_class(module, name)


def _raising_code(record: Frame, file: str) -> CodeType:
    """Compile code with the name, the place and the parameters of a frame, which raises `AssertionError`."""
    is_function = record["values"] is not None
    source = "assert False"
    if not all(map(str.isidentifier, record["arguments"])):
        raise ValueError("the recorded frames are damaged")
    if is_function:
        source = f"def function({', '.join(record['arguments'])}): {source}"
    tree = ast.parse(source)
    for node in ast.walk(tree):
        line = record["first_line"] if isinstance(node, (ast.FunctionDef, ast.arg)) else record["line"]
        ast.copy_location(node, ast.Pass(lineno=line, end_lineno=line, col_offset=0, end_col_offset=0))
    code = compile(tree, file, "exec", dont_inherit=True, optimize=0)
    if is_function:
        (code,) = inner_codes(code)
    return code.replace(co_name=record["name"], co_qualname=record["name"])


def _file_for(record: Frame) -> str:
    """Return a name under which the debugger finds the source that the job had.

    The kernel may lack the file, or have another version of it, such as one in which the error is repaired.
    """
    file = record["file"]
    excerpt = {number: text for number, text in record["excerpt"].items() if 0 < number < _LAST_LINE}
    linecache.checkcache(file)
    compared = [number for number, text in excerpt.items() if text.strip() and "***" not in text]
    if all(
        linecache.getline(file, number).strip().startswith(excerpt[number].strip()) for number in compared
    ):
        return file
    file = f"<{PurePath(file).name.strip('<>')}, as the job had it>"
    lines = list(linecache.getlines(file))  # another frame may be in the same file
    if any(text.strip() and excerpt.get(number, text) != text for number, text in enumerate(lines, 1)):
        lines = []  # they are those of another job
    lines += ["\n"] * (max(excerpt) - len(lines))
    for number, text in excerpt.items():
        lines[number - 1] = text
    linecache.cache[file] = (sum(map(len, lines)), None, lines, file)
    return file
