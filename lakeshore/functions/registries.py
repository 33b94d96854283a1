"""Carry the entries that libraries keep about a by-value class, such as its registration as a pytree.

A decorator or a call has made them, and neither runs again when the class is loaded.
"""

from __future__ import annotations

import contextlib
import importlib
import operator
import sys
from collections.abc import Callable, Mapping
from types import FunctionType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.bytecode import closure_variables
from lakeshore.functions.outlines import has_imported_hook
from lakeshore.functions.reference import is_installed_global
from lakeshore.patching import tolerating

Entry = dict[str, Any]
"""The keyword arguments with which a library registers a class."""


class _Registry(NamedTuple):
    """How to read and write an entry. Both functions take the library's module and the class."""

    read: Callable[[Any, Any], Entry | None]
    write: Callable[[Any, Any, Entry], object]


def _read_jax(trees: Any, cls: Any) -> Entry | None:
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


def _write_jax(trees: Any, cls: Any, entry: Entry) -> None:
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


def _read_flax(serialization: Any, cls: type) -> Entry | None:
    if cls not in serialization._STATE_DICT_REGISTRY:
        return None
    to_state, from_state = serialization._STATE_DICT_REGISTRY[cls]
    return {"ty_to_state_dict": to_state, "ty_from_state_dict": from_state}


def _write_flax(serialization: Any, cls: type, entry: Entry) -> None:
    serialization.register_serialization_state(cls, **entry, override=True)


def _read_torch(trees: Any, cls: type) -> Entry | None:
    node = trees.SUPPORTED_NODES.get(cls)
    if node is None:
        return None
    flatten = node.flatten_fn
    if has_imported_hook(cls) and type(flatten) is FunctionType and is_installed_global(flatten):
        return None  # the hook registers each subclass
    functions = {name: value for name, value in node._asdict().items() if name.endswith("_fn")}
    return {**functions, "serialized_type_name": trees.SUPPORTED_SERIALIZED_TYPES[cls].serialized_type_name}


def _write_torch(trees: Any, cls: type, entry: Entry) -> None:
    if cls not in trees.SUPPORTED_NODES:
        trees.register_pytree_node(cls, **entry)


def _read_keras(names: Any, cls: type) -> Entry | None:
    if cls not in names.GLOBAL_CUSTOM_NAMES:
        return None
    package, _, name = names.GLOBAL_CUSTOM_NAMES[cls].partition(">")
    return {"package": package, "name": name}


def _write_keras(names: Any, cls: type, entry: Entry) -> None:
    names.register_keras_serializable(**entry)(cls)


_BY_MODULE: Final = {
    "jax._src.tree_util": _Registry(_read_jax, _write_jax),
    "flax.serialization": _Registry(_read_flax, _write_flax),
    "torch.utils._pytree": _Registry(_read_torch, _write_torch),
    "keras.src.saving.object_registration": _Registry(_read_keras, _write_keras),
}


def entries_of(cls: type) -> dict[str, Entry]:
    """Return the entries of a class, by the module that has them."""
    entries = {}
    for name, registry in _BY_MODULE.items():
        module = sys.modules.get(name)
        if module is None:
            continue
        with tolerating(f"read which classes are registered with {name}"):
            entry = registry.read(module, cls)
            if entry is not None:
                entries[name] = entry
    return entries


def register(cls: type, entries: Mapping[str, Entry]) -> None:
    """Apply the result of `entries_of` to a copy of the class."""
    for name, registry in _BY_MODULE.items():
        if name in entries:
            with contextlib.suppress(ImportError):  # without the library, nothing asks for the entry
                registry.write(importlib.import_module(name), cls, entries[name])
