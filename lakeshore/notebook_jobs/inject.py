"""Insert the cells that assign the parameters of a run, in the notebook's language."""

from __future__ import annotations

import ast
import contextlib
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from nbformat.v4 import new_code_cell

from lakeshore.notebook_jobs.parameters import (
    DEFAULTS,
    INJECTED,
    has_tag,
    injection_index,
    is_python,
    language_of,
    statements_of,
)
from lakeshore.notebook_jobs.statements import ANY_NAME


def inject(notebook: Any, parameters: Mapping[str, Any], folder: Path) -> None:
    """Insert the cell that assigns this run's parameters, replacing any from an earlier run.

    Each later cell of defaults is followed by another injected cell for the parameters that it sets. Values
    that cannot be written as source code are pickled into `folder`.

    Raises
    ------
    ModuleNotFoundError
        If the notebook's language is not Python and papermill, which supports others, is not installed.
    """
    if not parameters:
        return

    def assigning(values: Mapping[str, Any]) -> list[Any]:
        if not values:
            return []
        source = _python(values, folder) if is_python(notebook) else _translated(notebook, values)
        return [new_code_cell(source, metadata={"tags": [INJECTED]})]

    start = injection_index(notebook)
    cells = [*notebook.cells[:start], *assigning(parameters)]
    for cell in notebook.cells[start:]:
        if not has_tag(cell, INJECTED):
            cells.append(cell)
        if has_tag(cell, DEFAULTS):
            each = statements_of(notebook, cell)
            bound = {name for one in each for name in (one.reads if one.node is None else one.binds)}
            cells += assigning({k: v for k, v in parameters.items() if k in bound or ANY_NAME in bound})
    notebook.cells = cells


def _python(parameters: Mapping[str, Any], folder: Path) -> str:
    lines = []
    modules = set()
    for name, given in parameters.items():
        value = _plain(given)
        if isinstance(value, float) and not math.isfinite(value):
            lines.append(f"{name} = float('{value}')")
        elif _is_literal(value):
            lines.append(f"{name} = {value!r}")
        elif type(value) is type(Path()):
            modules.add("pathlib")
            lines.append(f"{name} = _pathlib.Path({str(value)!r})")
        else:
            from lakeshore.functions.pickler import dumps  # loads cloudpickle

            file = folder / f"{name}.pickle"
            file.write_bytes(dumps(value))
            modules.add("pickle")
            lines.append(f"{name} = _pickle.load(open({str(file)!r}, 'rb'))  # {type(value).__name__}")
    imports = [f"import {module} as _{module}" for module in sorted(modules)]  # avoid name clashes
    return "\n".join(["# Parameters", *imports, *lines])


def _plain(value: Any) -> Any:
    """Convert a NumPy scalar to a Python scalar. Return any other value unchanged."""
    is_time = getattr(getattr(value, "dtype", None), "kind", "") in ("m", "M")  # its item may be an int
    is_number = getattr(value, "shape", None) == () and hasattr(value, "item") and not is_time
    return value.item() if is_number else value


def _is_literal(value: object) -> bool:
    try:
        return bool(ast.literal_eval(repr(value)) == value)
    except (ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
        return False


def _translated(notebook: Any, parameters: Mapping[str, Any]) -> str:
    language = language_of(notebook)
    try:
        from papermill.exceptions import PapermillException
        from papermill.translators import papermill_translators
    except ModuleNotFoundError:
        raise ModuleNotFoundError(
            f"passing parameters to a notebook in {language} requires papermill on the worker. Install it "
            "there: pip install papermill"
        ) from None
    kernel = notebook.metadata.get("kernelspec", {}).get("name")
    for spelling in (language, language.lower(), language.upper()):  # papermill has "julia" and "R"
        with contextlib.suppress(PapermillException):
            translator = papermill_translators.find_translator(kernel, spelling)
            return str(translator.codify(_as_json(parameters))).rstrip()
    raise ValueError(
        f"papermill cannot pass parameters to a notebook written in {language}. Submit the notebook without "
        "parameters."
    )


def _as_json(value: Any) -> Any:
    """Convert nested tuples, sets and arrays to lists, since papermill would write them as strings."""
    if isinstance(value, Mapping):
        return {key: _as_json(item) for key, item in value.items()}
    if isinstance(value, (list, tuple, set, frozenset, range)) or getattr(value, "ndim", False):
        return [_as_json(item) for item in (value.tolist() if hasattr(value, "tolist") else value)]
    return _plain(value)
