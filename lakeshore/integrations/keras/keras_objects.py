"""Pickle the objects of Keras 3 by their attributes, in snapshots and as variables.

`lakeshore.integrations.keras.keras_parts` decides which variables need that. Stored pickles refer to this
module.
"""

from __future__ import annotations

import collections
import copyreg
import importlib
import operator
from collections.abc import Iterable, Mapping
from typing import Any, Final

from lakeshore.cells import rebuild
from lakeshore.cells.pickling.reductions import Call, Reduction
from lakeshore.integrations import libraries
from lakeshore.integrations.keras import keras_parts
from lakeshore.integrations.stored_names import stored_as

_TENSOR: Final = "keras.src.backend.common.keras_tensor"
_VARIABLES: Final = "keras.src.backend.common.variables"
_TRACKING: Final = "keras.src.utils.tracking"
_FUNCTION: Final = "keras.src.ops.function"
_CACHES: Final = ("train_function", "test_function", "predict_function", "_jax_state", "_eval_epoch_iterator")
"""The attributes of a model that Keras makes again if they are None."""
_CONTAINERS: Final = (collections.OrderedDict, dict, list, set)
_RECONSTRUCT: Final = copyreg._reconstructor  # type: ignore[attr-defined]


def uses_tensorflow() -> bool:
    """Return whether Keras's objects also have the attributes of TensorFlow, which cannot be pickled."""
    return keras_parts.backend() == "tensorflow"


def reduce(obj: Any, namespace: Mapping[str, Any], *, is_root: bool) -> Reduction | None:
    """Return the reduction of an object of Keras whose own pickle is wrong, or None for any other object.

    An object `is_root` if the pickle begins with it.
    """
    if libraries.loaded("keras") is None or not keras_parts.is_of_keras(type(obj)) or uses_tensorflow():
        return None
    if libraries.is_instance(obj, keras_parts.SAVEABLE, "KerasSaveable"):
        if not keras_parts.needs_attributes(obj, namespace):
            return None
        original = keras_parts.original_of(obj)
        if original is not obj:
            return operator.getitem, ((original,), 0)
        attributes = _attributes_of(obj)
        if is_root and "_inbound_nodes" in attributes:
            attributes = _after_predecessors(obj, attributes, "_inbound_nodes")
        return keras_parts.blank, (type(obj), keras_parts.backend()), attributes, None, None, rebuild.set_dict
    if is_root and libraries.is_instance(obj, _TENSOR, "KerasTensor") and "_keras_history" in vars(obj):
        operation = obj._keras_history.operation
        return _by_attributes(obj, _after_predecessors(operation, vars(obj), "_keras_history"))
    if libraries.is_instance(obj, _VARIABLES, "Variable"):
        return _reduce_variable(obj)
    if type(obj).__module__ == _TRACKING and isinstance(obj, _CONTAINERS):
        return _reduce_container(obj)
    if libraries.is_instance(obj, _TRACKING, "Tracker"):
        stores = {name: Call(ids_of, (tuple(store),)) for name, (_, store) in obj.config.items()}
        return _by_attributes(obj, vars(obj) | {"stored_ids": stores})
    return None


def reduce_for_snapshot(obj: Any) -> Reduction:
    """Reduce a model, a layer or an optimizer, without changing how it is pickled as a variable."""
    return _by_attributes(obj, _attributes_of(obj))


def _reduce_variable(variable: Any) -> Reduction | None:
    """Make a JAX array a part of its variable's state. Training deletes the array, which is no loss."""
    value = vars(variable).get("_value")
    if not libraries.is_instance(value, "jax._src.array", "ArrayImpl"):
        return None
    reduced: Any = value.__reduce__()
    return _by_attributes(variable, vars(variable) | {"_value": Call(*reduced)})


def _after_predecessors(operation: Any, attributes: dict[str, Any], name: str) -> dict[str, Any]:
    """Let an attribute be pickled after the earlier operations of a graph, which limits the recursion."""
    ordered = []
    seen = set()
    todo = [(operation, False)]
    while todo:
        each, is_ready = todo.pop()
        if is_ready:
            ordered.append(each)
        elif id(each) not in seen:
            seen.add(id(each))
            todo.append((each, True))
            todo += [
                (parent.operation, False) for node in each._inbound_nodes for parent in node.parent_nodes
            ]
    return attributes | {name: Call(operator.getitem, ((*ordered, attributes[name]), -1))}


def _by_attributes(obj: object, attributes: dict[str, Any]) -> Reduction:
    # This bypasses ``__new__``, which wraps methods, and ``__setattr__``, which tracks the values.
    return _RECONSTRUCT, (type(obj), object, None), attributes, None, None, rebuild.set_dict


def _reduce_container(obj: Any) -> Reduction:
    """Reduce a tracked list, dict or set. Its methods need a tracker, which may not be loaded yet."""
    base: Any = next(kind for kind in _CONTAINERS if isinstance(obj, kind))
    items = list(obj.items() if isinstance(obj, dict) else obj)
    return _RECONSTRUCT, (type(obj), base, ()), (items, dict(vars(obj))), None, None, fill_container


@stored_as("cells.resume.frameworks.keras_objects")
def fill_container(container: Any, state: tuple[list[Any], dict[str, Any]]) -> None:
    """Give a tracked container its items and attributes."""
    items, attributes = state
    base: Any = next(kind for kind in _CONTAINERS if isinstance(container, kind))
    base.clear(container)
    if isinstance(container, dict):
        for key, value in items:
            base.__setitem__(container, key, value)
    else:
        base.__init__(container, items)
    rebuild.set_dict(container, attributes)


def _attributes_of(obj: Any) -> dict[str, Any]:
    """Return the attributes of a layer, a model or an optimizer, without the addresses of other objects."""
    attributes = dict(vars(obj))
    if libraries.is_instance(obj, _FUNCTION, "Function") and "_nodes" in attributes:
        # The nodes come first and in order, so that each layer only refers to layers that are already
        # pickled. Otherwise, a deep model would exceed the limit on recursion.
        del attributes["_nodes"]
        attributes = {"_nodes": Call(node_keys, (_nodes_in_order(obj),)), **attributes}
    if "_outbound_nodes" in attributes:  # Keras never reads them, and they lead through the whole graph
        attributes["_outbound_nodes"] = []
    if attributes.get("_trainable_variables_indices"):
        attributes["_trainable_variables_indices"] = Call(indices_by_id, (tuple(obj._trainable_variables),))
    return attributes | {name: None for name in _CACHES if name in attributes}


def _nodes_in_order(function: Any) -> tuple[tuple[Any, int], ...]:
    """Return each node of a model's graph, from its inputs on, as an operation and the number of its call."""
    by_depth = function._nodes_by_depth
    nodes = (node for depth in sorted(by_depth, reverse=True) for node in by_depth[depth])
    return tuple((node.operation, node.operation._inbound_nodes.index(node)) for node in nodes)


@stored_as("cells.resume.frameworks.keras_objects")
def node_keys(nodes: Iterable[tuple[Any, int]]) -> set[str]:
    """Return the keys of nodes, which contain the addresses of their operations."""
    make_key = importlib.import_module(_FUNCTION).make_node_key
    return {make_key(operation, index) for operation, index in nodes}


@stored_as("cells.resume.frameworks.keras_objects")
def ids_of(objects: Iterable[object]) -> set[int]:
    """Return the `id` of each object."""
    return set(map(id, objects))


@stored_as("cells.resume.frameworks.keras_objects")
def indices_by_id(objects: Iterable[object]) -> dict[int, int]:
    """Return the index of each object, by its `id`."""
    return {id(obj): index for index, obj in enumerate(objects)}
