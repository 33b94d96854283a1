"""Find out what the user's code would have done with a file that it has not found.

No job of a sweep finds the ``results.csv`` of another, so the branch that appends to it never runs.
"""

from __future__ import annotations

import ast
import functools
import linecache
import sys
import traceback
from typing import Final, Literal

from lakeshore.analysis.modules import MAIN_MODULES, is_own

Intention = Literal["append", "remove", "look"]
_APPENDING: Final = ("a", "a+", "ab", "at")
_REMOVING: Final = ("remove", "unlink", "rmtree")


def intention() -> Intention | None:
    """Return the purpose of the running check for a file, or None if a library makes that check."""
    for frame, line in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        if module.partition(".")[0] in ("lakeshore", "pathlib"):
            continue
        if module not in MAIN_MODULES and not is_own(sys.modules.get(module)):
            break
        return _intention_at("".join(linecache.getlines(frame.f_code.co_filename)), line)
    return None


@functools.lru_cache(maxsize=256)
def _intention_at(source: str, line: int) -> Intention:
    try:
        nodes = list(ast.walk(ast.parse(source)))
    except SyntaxError:
        return "look"
    assigned = (node for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))
    flags = {node.id for node in assigned if node.lineno == line}
    for node in nodes:
        if not isinstance(node, (ast.If, ast.IfExp)):
            continue
        names = {each.id for each in ast.walk(node.test) if isinstance(each, ast.Name)}
        if not (node.test.lineno <= line <= (node.test.end_lineno or 0) or names & flags):
            continue
        if node.orelse and any(map(_appends, ast.walk(node))):
            return "append"
        if any(isinstance(each, ast.Attribute) and each.attr in _REMOVING for each in ast.walk(node)):
            return "remove"
    return "look"


def _appends(node: ast.AST) -> bool:
    match node:
        case ast.IfExp(body=one, orelse=other):
            modes = [one, other]
        case ast.keyword(arg="mode", value=mode) | ast.Assign(value=mode):
            modes = [mode]
        case ast.Call(func=ast.Name(id="open") | ast.Attribute(attr="open"), args=arguments):
            modes = arguments
        case _:
            modes = []
    return any(isinstance(mode, ast.Constant) and mode.value in _APPENDING for mode in modes)
