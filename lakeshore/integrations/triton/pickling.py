"""Pickle a kernel as its function, its source and its options, and decorate the function again.

Stored pickles refer to `decorate` by name.
"""

from __future__ import annotations

import importlib
import inspect
import linecache
from types import FunctionType
from typing import Any, Final

from blake3 import blake3

from lakeshore.cells.pickling.reducers import REDUCERS, Pickler
from lakeshore.cells.pickling.reductions import Reduction

_OPTIONS: Final = (
    "version", "do_not_specialize", "do_not_specialize_on_alignment", "debug", "noinline", "launch_metadata",
)  # fmt: skip


def _reduce(kernel: Any, _: Pickler) -> Reduction:
    attributes = vars(kernel)
    given = attributes.get("kwargs") or attributes | {"repr": attributes.get("_repr")}
    options = {name: given[name] for name in (*_OPTIONS, "repr") if given.get(name) not in (None, [])}
    source = "".join(attributes.get("raw_src") or inspect.getsourcelines(kernel.fn)[0])
    hooks = attributes.get("pre_run_hooks")
    decorator = "constexpr_function" if hooks is None else "jit"
    return decorate, (decorator, kernel.fn, source, options), {"pre_run_hooks": hooks} if hooks else None


def decorate(decorator: str, function: FunctionType, source: str, options: dict[str, Any]) -> Any:
    """Rebuild a kernel. Triton reads the source through `inspect`, and this process may lack its cell."""
    code = function.__code__
    lines = ["\n"] * (code.co_firstlineno - 1) + source.splitlines(keepends=True)
    first = code.co_firstlineno - 1
    if linecache.getlines(code.co_filename)[first : len(lines)] != lines[first:]:
        file = f"<kernel {code.co_name} {blake3(''.join(lines).encode()).hexdigest(6)}>"
        linecache.cache[file] = len(source), None, lines, file
        function.__code__ = code.replace(co_filename=file)
    return getattr(importlib.import_module("triton"), decorator)(function, **options)


REDUCERS.add("triton.runtime.jit:JITFunction", _reduce)
REDUCERS.add("triton.runtime.jit:ConstexprFunction", _reduce)
REDUCERS.add("triton.runtime.interpreter:InterpretedFunction", _reduce)
