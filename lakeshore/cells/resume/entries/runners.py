"""Take over the code that ``%run`` and `runpy` execute. Both call `exec` in one of their modules."""

from __future__ import annotations

import ast
import contextlib
import runpy
import sys
import traceback
from collections.abc import Callable, Iterator
from itertools import takewhile
from types import CodeType, FrameType
from typing import Any, Final

from lakeshore.analysis.modules import namespace_of
from lakeshore.base.patching import replaced
from lakeshore.cells.scripts import Script

_OF_IPYTHON: Final = ("IPython.core.interactiveshell", "IPython.utils.py3compat")
_CALLERS: Final = ("_run_code", "execfile")

Run = Callable[[CodeType, dict[str, Any], FrameType], None]
"""Executes the code of a script with these globals. The frame is that of the runner."""


def is_runpy(function: object) -> bool:
    """Return whether a function is `runpy.run_path` or `runpy.run_module`."""
    return function is runpy.run_path or function is runpy.run_module


def is_run_magic(call: ast.Call | None) -> bool:
    """Return whether a call is ``%run``, unless that runs the cells of a notebook."""
    match call:
        case ast.Call(
            func=ast.Attribute(value=ast.Call(func=ast.Name(id="get_ipython")), attr="run_line_magic"),
            args=[ast.Constant(value="run"), ast.Constant(value=str(line))],
            keywords=[],
        ):
            return ".ipy" not in line
    return False


def is_ours(frame: FrameType) -> bool:
    """Return whether a frame belongs to this package, which is between a statement and the library."""
    return frame.f_globals.get("__package__") == __package__


class RunMagic:
    """Stands for the shell's method in one ``%run``. Snapshots contain the name of this class.

    It keeps the line with its ``{expressions}`` expanded, since these must not be evaluated twice.
    """

    def __init__(self) -> None:
        self._expanded: str | None = None

    def __call__(self, name: str, line: str) -> Any:
        """Run the magic."""
        __tracebackhide__ = True
        shell = sys.modules["IPython"].get_ipython()
        if self._expanded is None:
            frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
            self._expanded = shell.var_expand(line, len(list(takewhile(is_ours, frames))))
        with contextlib.ExitStack() as stack:

            def expanded(*args: Any, **kwargs: Any) -> str | None:
                stack.close()  # the script may use other magics
                return self._expanded

            stack.enter_context(replaced(shell, var_expand=expanded))
            return shell.run_line_magic(name, line)


@contextlib.contextmanager
def intercepted(run: Run, is_here: Callable[[], bool]) -> Iterator[None]:
    """Give the first script that the block starts to `run`."""
    with contextlib.ExitStack() as stack:

        def execute(code: Any, names: dict[str, Any], local_names: Any = None) -> None:
            __tracebackhide__ = True
            caller = sys._getframe(1)
            is_script = caller.f_code.co_name in _CALLERS and (local_names is None or local_names is names)
            if not (is_script and type(code) is CodeType and is_here()):
                exec(code, names, local_names)  # noqa: S102 - the caller's own call
                return
            stack.close()
            run(code, names, caller)

        for module in filter(None, [runpy, *map(sys.modules.get, _OF_IPYTHON)]):
            stack.enter_context(replaced(module, exec=execute))
        yield


@contextlib.contextmanager
def in_place_of(script: Script, names: dict[str, Any]) -> Iterator[None]:
    """Let a script from a snapshot stand for its runner's new globals, and fill those afterwards."""
    if names is script.names:
        yield
        return
    for name, value in names.items():
        if name.startswith("__") and script.names.get(name) is None:
            script.names[name] = value
    if namespace_of(sys.modules.get(script.name)) is names:
        sys.modules[script.name] = script.module  # the runner restores this entry in any case
    try:
        yield
    finally:
        names.clear()
        names.update(script.names)
