"""Finds the notebook's variables that a statement reads through a script, or by listing all globals."""

from __future__ import annotations

import ast
import contextlib
import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from lakeshore.analysis.cell_names import CellNames
from lakeshore.analysis.parsing import parse_cell
from lakeshore.base.credentials import is_possible_credential

_SUFFIXES: Final = (".py", ".ipy", ".ipynb")
_ARGUMENT: Final = re.compile(r"""(['"])(.+?)\1|(\S+)""")
_LARGEST_BYTES: Final = 64 * 1024 * 1024


def by_scripts(texts: Collection[str], words: Collection[str]) -> set[str]:
    """Return the names that scripts read, if code with these strings and names runs them in its globals."""
    if "exec" in words:
        files = {text for text in texts if text.endswith(_SUFFIXES)}
    elif "get_ipython" in words and "run" in texts:
        files = {file for text in texts for file in _run_in_namespace(text)}
    else:
        return set()
    trees = filter(None, (parse_cell(cell) for file in files for cell in _cells_of(Path(file))))
    return {name for tree in trees for name in CellNames(tree, parse_cell, 0).reads}


def _run_in_namespace(arguments: str) -> list[str]:
    """Return the files that ``%run`` may run with these arguments, unless they get globals of their own."""
    parts = [quoted or plain for _, quoted, plain in _ARGUMENT.findall(arguments)]
    names = [part if part.endswith(_SUFFIXES) else f"{part}.py" for part in parts]
    return [name for name in names if "-i" in parts or not name.endswith(".py")]


def _cells_of(file: Path) -> Iterator[str]:
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError, RuntimeError):
        file = file.expanduser()
        if not file.is_file() or file.stat().st_size > _LARGEST_BYTES:
            return
        text = file.read_text(encoding="utf-8-sig", errors="replace")
        if file.suffix != ".ipynb":
            yield text
            return
        yield from (
            "".join(each["source"]) for each in json.loads(text)["cells"] if each["cell_type"] == "code"
        )


def by_listing(statements: Iterable[ast.AST], values: Mapping[str, Any]) -> set[str]:
    """Return the numbers and strings among the `values` if the statements go through all globals.

    Notebooks do that to collect their parameters. Other variables would make each of them an input.
    """
    if not any(_lists_globals(node) for statement in statements for node in ast.walk(statement)):
        return set()
    plain = {name: value for name, value in list(values.items()) if type(value) in (bool, int, float, str)}
    return {
        name for name, value in plain.items() if name[:1] != "_" and not is_possible_credential(name, value)
    }


def _lists_globals(node: ast.AST) -> bool:
    match node:
        case ast.Attribute(ast.Call(ast.Name("globals")), "items" | "values" | "copy"):
            return True
        case ast.Call(ast.Name("dict"), [ast.Call(ast.Name("globals"))]):
            return True
    return False
