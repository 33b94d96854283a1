"""Parse a cell of `%%lakeshore submit`, and find the code in it that needs IPython.

The `%%lakeshore` line counts as line 1. This module does not run the cell.
"""

from __future__ import annotations
import __future__

import ast
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from IPython.core.error import UsageError
from IPython.core.inputtransformer2 import cell_magic, leading_indent

from lakeshore.analysis.scopes import (
    DEFINITIONS,
    as_module,
    awaits,
    bindings,
    loads,
    yields,
)
from lakeshore.notebook.submit.hints import AS_FUNCTION

FUTURES = sum({getattr(__future__, name).compiler_flag for name in __future__.all_feature_names})
"""The compiler flags of all `__future__` features."""

_SURROGATE = re.compile("[\ud800-\udfff]")
_TIMERS = re.compile(r"%%?(time|timeit|prun|memit|mprun|lprun)\b")


@dataclass(frozen=True, slots=True)
class Source:
    """A cell as text and syntax tree.

    Attributes
    ----------
    lines : tuple of str
        The cell as written. ``lines[0]`` is the magic line.
    tree : ast.Module
        The body, with the same line numbers. IPython syntax is converted to `get_ipython()` calls.
    bound : dict
        Maps each name to the nodes that bind it. See `bindings`.
    indivisible : bool
        Whether its last statement awaits. Such a cell can only be submitted as a whole.
    """

    lines: tuple[str, ...]
    tree: ast.Module
    bound: dict[str, list[ast.AST]]
    indivisible: bool

    @property
    def uses_ipython(self) -> bool:
        """Whether the cell contains a magic, ``!``, ``?`` or `get_ipython()`."""
        return any(map(_calls_ipython, ast.walk(self.tree)))

    def check_used(self, nodes: Iterable[ast.AST]) -> None:
        """Apply `check_portable` to the functions and classes that `nodes` use, directly or indirectly."""
        parts = {s.name: s for s in self.tree.body if isinstance(s, DEFINITIONS)}
        used: dict[str, ast.stmt] = {}
        names = sorted({name for node in nodes for name in loads(node)})
        while names:
            name = names.pop()
            if name in parts and name not in used:
                used[name] = parts[name]
                names += sorted(loads(parts[name]))
        self.check_portable(used.values())

    def check_portable(self, nodes: Iterable[ast.AST]) -> None:
        """Reject code that cannot run on a worker: `global`, magics, ``!``, ``?`` and `get_ipython()`."""
        for node in (inner for top in nodes for inner in ast.walk(top)):
            match node:
                case ast.Global(names=names):
                    raise UsageError(
                        f"line {node.lineno}: `global {', '.join(names)}` does not work in a job, because a "
                        "job shares no variables with the notebook. Pass the value to the function as an "
                        "argument, and return the new value"
                    )
                case ast.Call() if _calls_ipython(node):
                    line = self.lines[node.lineno - 1].strip()
                    raise UsageError(f"line {node.lineno}: {_without_ipython(line)}")


def read(body: str, *, header: str, filename: str, transformer: Any, flags: int = 0) -> Source:
    """Parse a cell. The line number in a `SyntaxError` refers to the cell.

    Parameters
    ----------
    body, header : str
        The cell body, and the magic line above it.
    filename : str
        The file name to report in a syntax error.
    transformer : IPython.core.inputtransformer2.TransformerManager
        Converts IPython syntax to Python.
    flags : int
        Compiler flags of the active `__future__` features.
    """
    # `splitlines` would also split at form feeds and U+2028, which Python does not count as line breaks.
    body = body.replace("\r\n", "\n").replace("\r", "\n").removesuffix("\n")
    lines = [f"{line}\n" for line in (header, *body.split("\n"))]
    first = next((n for n, line in enumerate(lines) if n and line.strip()), len(lines))
    lines[first:] = leading_indent(lines[first:])  # as IPython does in any cell
    for number, line in enumerate(lines, 1):
        bad = _SURROGATE.search(line)
        if bad is not None:
            raise UsageError(
                f"line {number}: source code cannot contain the lone surrogate U+{ord(bad[0]):04X}. "
                f"Write it as '\\u{ord(bad[0]):04x}'"
            )
    code = ["\n", *lines[1:]]
    for number, line in enumerate(lines[1:], 2):
        if line.strip() and not line.lstrip().startswith("#"):
            if line.startswith("%%") and number - 1 != first:
                raise UsageError(f"line {number}: `{line.strip()}` must be directly below %%lakeshore submit")
            break
    code[first:] = cell_magic(code[first:])
    for _ in lines:
        changed, after = transformer.do_one_token_transform(code)
        if not changed:
            break
        # A multiline magic was collapsed to one line. Pad it, so that later lines keep their numbers.
        at = next((i for i, (a, b) in enumerate(zip(code, after, strict=False)) if a != b), len(after) - 1)
        code = [*after[: at + 1], *["\n"] * (len(code) - len(after)), *after[at + 1 :]]
    tree = compile("".join(code), filename, "exec", flags | ast.PyCF_ONLY_AST, dont_inherit=True)
    if not tree.body:
        raise UsageError(
            "the cell is empty, so there is nothing to submit. Write the code below %%lakeshore submit"
        )
    if yields(tree):
        raise UsageError(f"a cell cannot use `yield` outside a function. {AS_FUNCTION}")
    indivisible = awaits(as_module(tree.body[-1]))
    return Source(tuple(lines), tree, bindings(tree), indivisible)


def _calls_ipython(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "get_ipython"


def _without_ipython(line: str) -> str:
    timer = _TIMERS.search(line)
    if re.search(r"[!%]\s*(pip|conda|mamba|uv)\b", line):
        fix = "Install the package in the worker's environment before starting the worker"
    elif timer:
        fix = f"Use %%lakeshore run, or remove {timer[0]} (the panel shows the elapsed time)"
    elif re.search(r"(^|=\s*)!", line):
        fix = "Use %%lakeshore run, or subprocess.run([...], check=True)"
    elif line.startswith("?") or line.endswith("?"):
        fix = "Look up the help in a separate cell"
    elif re.search(r"(^|=\s*)%(?!%?lakeshore\b)", line):
        fix = "Use %%lakeshore run, or run this line in a separate cell"
    else:
        fix = "Run this line in a separate cell"
    return f"`{line}` requires IPython, which is not available in a submitted function. {fix}"
