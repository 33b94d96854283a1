"""Make ``%debug`` and ``%pdb`` open in the frames that a failed cell had in its job, or say why they cannot.

The frames are rebuilt from the records of `lakeshore.cells.frames` when the debugger first opens, so a
failure that nobody debugs loads nothing.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import io
import linecache
import pickle
import sys
import traceback
from collections.abc import Callable, Iterator
from types import CodeType, FrameType, FunctionType, TracebackType
from typing import TYPE_CHECKING, Any, Final

from lakeshore.analysis.bytecode import inner_codes
from lakeshore.base.patching import Patches
from lakeshore.notebook.tables import say

if TYPE_CHECKING:
    from lakeshore.cells.frames import Frame, Summary, Value

_ATTRIBUTE: Final = "_lakeshore_post_mortem"
_NO_FRAMES: Final = (
    "there are no frames to debug, because this error was not raised by code in this notebook. %debug can "
    "open a job only after a %%lakeshore run cell has raised an exception. To debug other code, run it in "
    "such a cell, or in a plain one"
)
_COPIES: Final = (
    "these frames are copies from the job, which has ended. Large values are summarized, and global "
    "variables have their current values in the notebook"
)
_patches = Patches()


def watch_debugger(shell: Any, magic: CodeType) -> None:
    """Redirect the shell's post-mortem debugger for the errors that `magic` raises."""

    def redirecting(debugger: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(debugger)
        def redirected(force: bool = False) -> None:
            if not (force or shell.call_pdb):
                return
            error = getattr(sys, "last_value", None)
            post_mortem = getattr(error, _ATTRIBUTE, None)
            if error is not None and isinstance(post_mortem, _PostMortem):
                say([_COPIES])
                with _as_last_traceback(shell, error, post_mortem.traceback):
                    debugger(force=force)
            elif _ends_in_magic(getattr(sys, "last_traceback", None), magic, shell.user_global_ns):
                say([_NO_FRAMES])
            else:
                debugger(force=force)

        return redirected

    restore_debugger()
    _patches.add(lambda: shell, "debugger", redirecting)


def restore_debugger() -> None:
    """Give the shell its own debugger back."""
    _patches.restore()


def attach_frames(error: BaseException, frames: list[Frame] | None, namespace: dict[str, Any]) -> None:
    """Let the debugger open in a job's frames. Call this after loading the job's variables."""
    if frames:
        vars(error)[_ATTRIBUTE] = _PostMortem(frames, namespace)


def _ends_in_magic(last: TracebackType | None, magic: CodeType, namespace: dict[str, Any]) -> bool:
    """Return whether a traceback passes through the magic, and through no code of the notebook after it."""
    for frame, _ in reversed(list(traceback.walk_tb(last))):
        if frame.f_code is magic:
            return True
        if frame.f_globals is namespace:
            break
    return False


@contextlib.contextmanager
def _as_last_traceback(shell: Any, error: BaseException, rebuilt: TracebackType) -> Iterator[None]:
    """Put a traceback in each place where some version of IPython looks for the one to debug."""
    original = error.__traceback__
    error.__traceback__ = rebuilt
    # IPython skips the first entry of this one, which is normally its own frame.
    shell.InteractiveTB.tb = TracebackType(rebuilt, rebuilt.tb_frame, rebuilt.tb_lasti, rebuilt.tb_lineno)
    try:
        yield
    finally:
        error.__traceback__ = original
        shell.InteractiveTB.tb = None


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


class _PostMortem:
    """The recorded frames of an error, and the values that the notebook's variables in them had then."""

    def __init__(self, frames: list[Frame], namespace: dict[str, Any]) -> None:
        self._frames = frames
        self._namespace = namespace
        values = [value for frame in frames for value in (frame["values"] or {}).values()]
        names = {each["variable"] for value in values for each in value["parts"]}
        names |= {value["summary"]["variable"] for value in values if value["pickled"] is None}
        self._variables = {name: namespace[name] for name in names if name is not None and name in namespace}

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as None, so that a job can receive the error."""
        return type(None), ()

    @functools.cached_property
    def traceback(self) -> TracebackType:
        """A traceback of new frames, which have the places and the local values of the recorded ones."""
        rebuilt = None
        for record in reversed(self._frames):
            _register_excerpt(record)
            frame = self._rebuild(record)
            rebuilt = TracebackType(rebuilt, frame, frame.f_lasti, record["line"])
        assert rebuilt is not None
        return rebuilt

    def _rebuild(self, record: Frame) -> FrameType:
        """Return a frame that has ended at the recorded line, by running code that only raises there."""
        names = self._namespace
        if record["module"] is not None:
            module = sys.modules.get(record["module"])
            names = {"__name__": record["module"], **getattr(module, "__dict__", {})}
        values = {name: self._load(value) for name, value in (record["values"] or {}).items()}
        code = _raising_code(record)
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
        if value["pickled"] is not None:
            with contextlib.suppress(Exception):  # loading runs the user's code, and may import any package
                return _Unpickler(value["pickled"], list(map(self._stand_in, value["parts"]))).load()
            return NotRecorded(value["summary"])
        return self._stand_in(value["summary"])

    def _stand_in(self, summary: Summary) -> Any:
        return self._variables.get(summary["variable"] or "", NotRecorded(summary))


class _Unpickler(pickle.Unpickler):
    def __init__(self, pickled: bytes, parts: list[Any]) -> None:
        super().__init__(io.BytesIO(pickled))
        self._parts = parts

    def persistent_load(self, index: int) -> Any:
        return self._parts[index]


def _raising_code(record: Frame) -> CodeType:
    """Compile code with the name, the place and the parameters of a frame, which raises `AssertionError`."""
    is_function = record["values"] is not None
    source = "assert False"
    if is_function:
        source = f"def function({', '.join(record['arguments'])}): {source}"
    tree = ast.parse(source)
    for node in ast.walk(tree):
        line = record["first_line"] if isinstance(node, (ast.FunctionDef, ast.arg)) else record["line"]
        ast.copy_location(node, ast.Pass(lineno=line, end_lineno=line, col_offset=0, end_col_offset=0))
    code = compile(tree, record["file"], "exec", dont_inherit=True, optimize=0)
    if is_function:
        (code,) = inner_codes(code)
    return code.replace(co_name=record["name"], co_qualname=record["name"])


def _register_excerpt(record: Frame) -> None:
    """Let the debugger list the source of a file that exists only on the worker's machine."""
    file = record["file"]
    excerpt = record["excerpt"]
    if not excerpt or linecache.getline(file, record["line"]).strip():
        return
    lines = list(linecache.getlines(file))
    lines += ["\n"] * (max(excerpt) - len(lines))
    for number, text in excerpt.items():
        lines[number - 1] = text
    linecache.cache[file] = (sum(map(len, lines)), None, lines, file)
