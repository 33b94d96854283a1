"""Pickle the results of `torch.compile` and of TorchScript.

The generated code of `torch.compile` belongs to one process. Its options are sent instead, and the other
process compiles again on the first call. The private names are from ``torch/_dynamo/eval_frame.py``.
"""

from __future__ import annotations

import importlib
import io
import itertools
import sys
from types import FunctionType
from typing import Any, Final

from lakeshore.analysis.function_copies import cells_of
from lakeshore.base.integrations import libraries
from lakeshore.cells import rebuild
from lakeshore.cells.pickling.reducers import Pickler
from lakeshore.cells.pickling.reductions import Call, Reduction, by_attributes

_FRAMES: Final = "torch._dynamo.eval_frame"
_WRAPPER_METHODS: Final = ("get_compiler_config", "aot_compile")


def reduce_context(context: Any, _: Pickler) -> Reduction:
    """Reduce the decorator that `torch.compile` applies to the arguments of that call."""
    backend = context.callback
    # PyTorch 2.8 and earlier use the second name.
    for link in ("_torchdynamo_orig_backend", "_torchdynamo_orig_callable"):
        while hasattr(backend, link):
            backend = getattr(backend, link)
    options = {"dynamic": context._dynamic, "fullgraph": getattr(context, "fullgraph", False)}
    return make_context, (options | _backend_options(backend),)


def _backend_options(backend: Any) -> dict[str, Any]:
    if libraries.is_instance(backend, "torch", "_TorchCompileInductorWrapper"):
        return {"backend": "inductor", "options": dict(backend.config)}  # a mode is a set of options
    if not libraries.is_instance(backend, "torch", "_TorchCompileWrapper"):
        return {"backend": backend}
    registered = sys.modules["torch._dynamo.backends.registry"]._COMPILER_FNS
    if registered.get(backend.compiler_name) is backend.compiler_fn:
        return {"backend": backend.compiler_name, **backend.kwargs}
    return {"backend": backend.compiler_fn, **backend.kwargs}


def make_context(options: dict[str, Any]) -> Any:
    """Return the decorator that `torch.compile` applies for these arguments."""
    torch = importlib.import_module("torch")
    sample = torch.compile(torch.nn.Identity(), **options)
    if not hasattr(sample, "dynamo_ctx"):  # TORCHDYNAMO_DISABLE is set
        return torch.compiler.disable()
    return sample.dynamo_ctx


def reduce_function(function: FunctionType, _: Pickler) -> Reduction | None:
    """Return how to pickle a function that `torch.compile` has created, or None for any other function."""
    closure = cells_of(function)
    if function.__code__.co_qualname == "wrap_inline.<locals>.inner":
        # Its attributes are an outdated copy of those of the module that it wraps.
        return function.__globals__["wrap_inline"], (closure["fn"].cell_contents,)
    inner = vars(function).get("_torchdynamo_orig_callable")
    if function.__globals__["__name__"] != _FRAMES or inner is None or "self" not in closure:
        return None
    inherited = {*libraries.attributes_of(inner), *_WRAPPER_METHODS}
    added = {
        name: value for name, value in vars(function).items() if name[0] != "_" and name not in inherited
    }
    return decorated, (closure["self"].cell_contents, inner), added, None, None, rebuild.set_attributes


def decorated(context: Any, function: Any) -> Any:
    """Compile a function."""
    return context(function)


def reduce_optimized(module: Any) -> Reduction:
    """Reduce a compiled module.

    Its own ``__setstate__`` creates a new `forward`, which loses a wrapper such as Accelerate's autocast.
    """
    changed = {}
    if "_torchdynamo_wrapper_id" in vars(module):
        changed["_torchdynamo_wrapper_id"] = Call(id, (module,))
    return *by_attributes(module, changed), None, None, rebuild.set_dict


def reduce_script(module: Any) -> Reduction:
    """Reduce a TorchScript module to its archive and its tensors, which an optimizer may share."""
    parameters = module.named_parameters(remove_duplicate=False)
    buffers = module.named_buffers(remove_duplicate=False)
    return make_script, (_archive_of(module), dict(itertools.chain(parameters, buffers)))


def reduce_script_function(function: Any, _: Pickler) -> Reduction:
    """Reduce a TorchScript function. PyTorch loads it as a module, which is called in the same way."""
    return make_script, (_archive_of(function), {})


def _archive_of(script: Any) -> bytes:
    archive = io.BytesIO()
    sys.modules["torch"].jit.save(script, archive)
    return archive.getvalue()


def make_script(archive: bytes, tensors: dict[str, Any]) -> Any:
    """Load a TorchScript module, and make it use these tensors instead of its copies of them."""
    torch = importlib.import_module("torch")
    try:
        module = torch.jit.load(io.BytesIO(archive))
    except RuntimeError:  # this machine lacks the device that it was saved from
        module = torch.jit.load(io.BytesIO(archive), map_location="cpu")
    owners = dict(module.named_modules(remove_duplicate=False))
    for path, tensor in tensors.items():
        owner, _, name = path.rpartition(".")
        setattr(owners[owner], name, tensor)
    return module
