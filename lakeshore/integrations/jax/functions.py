"""Carry a class's registration as a pytree of JAX."""

import operator
from types import FunctionType
from typing import Any

from lakeshore.analysis.bytecode import closure_variables
from lakeshore.functions.outlines import has_imported_hook
from lakeshore.functions.registries import Entry, Registry, add_registry


def _read(trees: Any, cls: Any) -> Entry | None:
    if cls not in trees._registry:
        return None
    flatten, unflatten = trees._registry[cls]
    # JAX keeps the other arguments only in the closures that it has made of them.
    is_of_jax = type(flatten) is FunctionType and flatten.__globals__ is vars(trees)
    given = {}
    if is_of_jax:
        values = (cell.cell_contents for cell in flatten.__closure__ or ())
        given = dict(zip(closure_variables(flatten.__code__), values, strict=True))
    if "data_fields" in given:
        fields = {name: list(given[name]) for name in ("data_fields", "meta_fields")}
        kept = {*fields["data_fields"], *fields["meta_fields"]}
        dropped = [name for name in getattr(cls, "__dataclass_fields__", ()) if name not in kept]
        return {**fields, "drop_fields": dropped}
    if has_imported_hook(cls) and any(base in trees._registry for base in cls.__bases__):
        return None  # the hook registers each subclass
    if "flatten_with_keys" in given:
        return {"flatten_with_keys": given["flatten_with_keys"], "unflatten_func": unflatten}
    return {"flatten_func": flatten, "unflatten_func": unflatten}


def _write(trees: Any, cls: Any, entry: Entry) -> None:
    if cls in trees._registry:
        return
    if "data_fields" in entry:
        trees.register_dataclass(cls, **entry)
    elif "flatten_with_keys" in entry:
        trees.register_pytree_with_keys(cls, **entry)
    elif hasattr(cls, "tree_flatten_with_keys"):
        trees.register_pytree_with_keys(cls, operator.methodcaller("tree_flatten_with_keys"), **entry)
    else:
        trees.register_pytree_node(cls, **entry)


add_registry(Registry("jax._src.tree_util", "_registry", _read, _write, order=0))
