"""The parameters of a notebook, as papermill has them: a cell with a tag, and a cell that is put after it."""

from __future__ import annotations

import ast
import math
import re
from collections.abc import Iterable, Mapping
from inspect import Parameter, Signature
from pathlib import Path
from typing import Any, Final

DEFAULTS: Final = "parameters"
"""The tag of the cell that assigns the defaults."""
INJECTED: Final = "injected-parameters"
"""The tag of the cell that assigns the values of one run."""
_MAGIC: Final = re.compile(r"^\s*[%!].*$", re.MULTILINE)


class Code(str):
    """The source of a default that is no literal."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def language_of(notebook: Mapping[str, Any]) -> str:
    """Return the language of a notebook's code in lower case; a notebook that names none is Python's."""
    metadata = notebook["metadata"]
    found = metadata.get("kernelspec", {}).get("language") or metadata.get("language_info", {}).get("name")
    return str(found or "python").lower()


def signature_of(notebook: Mapping[str, Any]) -> Signature:
    """Return the notebook's parameters as those of a function, with their defaults.

    Where there is no cell of defaults, or it cannot be read, any name is a parameter.
    """
    index = _tagged(notebook, DEFAULTS)
    defaults = None if index is None else _assigned(notebook, notebook["cells"][index])
    if defaults is None:
        return Signature([Parameter(DEFAULTS, Parameter.VAR_KEYWORD)])
    return Signature([Parameter(name, Parameter.KEYWORD_ONLY, default=defaults[name]) for name in defaults])


def check_effect(notebook: Mapping[str, Any], names: Iterable[str]) -> None:
    """Refuse parameters that would be set before the first cell, where a later cell sets them again.

    Raises
    ------
    TypeError
        When no cell has the tag ``parameters``, and one assigns such a name without reading it.
    """
    if _tagged(notebook, DEFAULTS) is not None or _tagged(notebook, INJECTED) is not None:
        return
    for number, cell in enumerate(notebook["cells"], 1):
        assigned = _assigned(notebook, cell) or {}
        for name in names:
            if name in assigned and not re.search(rf"\b{name}\b", str(assigned[name])):
                raise TypeError(
                    f"cell {number} sets {name!r} itself, so the parameter would have no effect. "
                    f"Add the tag {DEFAULTS!r} to that cell."
                )


def inject(notebook: Any, parameters: Mapping[str, Any], folder: Path) -> None:
    """Add the cell that assigns the parameters of this run.

    It replaces one that is there, follows the cell of defaults, or is the first. Values without a form in
    source code are pickled into `folder`.

    Raises
    ------
    ModuleNotFoundError
        When the notebook is no Python, and papermill, which knows other languages, is not installed.
    """
    from nbformat.v4 import new_code_cell  # a submit needs none

    if not parameters:
        return
    write = _python if language_of(notebook) == "python" else _translated
    cell = new_code_cell(write(notebook, parameters, folder), metadata={"tags": [INJECTED]})
    injected, defaults = _tagged(notebook, INJECTED), _tagged(notebook, DEFAULTS)
    if injected is not None:
        notebook.cells[injected] = cell
    else:
        notebook.cells.insert(0 if defaults is None else defaults + 1, cell)


def _tagged(notebook: Mapping[str, Any], tag: str) -> int | None:
    """Return the index of the first cell with a tag."""
    cells = enumerate(notebook["cells"])
    return next((index for index, cell in cells if tag in cell["metadata"].get("tags", ())), None)


def _assigned(notebook: Mapping[str, Any], cell: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return what a cell assigns to names, as values or as `Code`; None where it cannot be read."""
    if language_of(notebook) != "python" or cell["cell_type"] != "code":
        return None
    try:
        body = ast.parse(_MAGIC.sub("", cell["source"])).body
    except SyntaxError:
        return None
    assigned: dict[str, Any] = {}
    for node in body:
        targets = node.targets if isinstance(node, ast.Assign) else [getattr(node, "target", None)]
        value = getattr(node, "value", None)
        for target in targets:
            if isinstance(target, ast.Name) and isinstance(value, ast.expr):
                try:
                    assigned[target.id] = ast.literal_eval(value)
                except ValueError:
                    assigned[target.id] = Code(ast.unparse(value))
    return assigned


def _python(notebook: Any, parameters: Mapping[str, Any], folder: Path) -> str:
    lines = []
    for name, value in parameters.items():
        is_time = getattr(getattr(value, "dtype", None), "kind", "") in ("m", "M")  # its item may be an int
        if getattr(value, "shape", None) == () and hasattr(value, "item") and not is_time:
            value = value.item()  # a number of numpy's
        if isinstance(value, float) and not math.isfinite(value):
            lines.append(f"{name} = float('{value}')")
        elif _is_literal(value):
            lines.append(f"{name} = {value!r}")
        else:
            from lakeshore.functions.pickler import dumps  # loads cloudpickle

            file = folder / f"{name}.pickle"
            file.write_bytes(dumps(value))
            lines.append(f"{name} = pickle.load(open({str(file)!r}, 'rb'))  # {type(value).__name__}")
    if any(" = pickle.load(" in line for line in lines):
        lines.insert(0, "import pickle")
    return "\n".join(["# Parameters", *lines])


def _is_literal(value: object) -> bool:
    try:
        return bool(ast.literal_eval(repr(value)) == value)
    except (ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
        return False


def _translated(notebook: Any, parameters: Mapping[str, Any], folder: Path) -> str:
    language = language_of(notebook)
    try:
        from papermill.translators import papermill_translators
    except ModuleNotFoundError:
        raise ModuleNotFoundError(
            f"parameters of a notebook in {language} need papermill on the worker: pip install papermill"
        ) from None
    kernel = notebook.metadata.get("kernelspec", {}).get("name")
    translator = papermill_translators.find_translator(kernel, language)
    return str(translator.codify(dict(parameters))).rstrip()
