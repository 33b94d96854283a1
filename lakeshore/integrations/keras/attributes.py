"""Pickle the objects of Keras 3 by their attributes, in snapshots and as variables.

`lakeshore.integrations.keras.parts` decides which variables need that.
"""

from __future__ import annotations

import copyreg
import importlib
import operator
from collections.abc import Iterable
from typing import Any, Final

from lakeshore.base.integrations import libraries
from lakeshore.cells import rebuild, updates
from lakeshore.cells.pickling.reducers import Pickler
from lakeshore.cells.pickling.reductions import Call, Reduction
from lakeshore.integrations.keras import parts

_FUNCTION: Final = "keras.src.ops.function"
_CACHES: Final = ("train_function", "test_function", "predict_function", "_jax_state", "_eval_epoch_iterator")
"""The attributes of a model that Keras makes again if they are None."""
_RECONSTRUCT: Final = copyreg._reconstructor  # type: ignore[attr-defined]


def uses_tensorflow() -> bool:
    """Return whether Keras's objects also have the attributes of TensorFlow, which cannot be pickled."""
    return parts.backend() == "tensorflow"


def reduce_saveable(obj: Any, pickler: Pickler) -> Reduction | None:
    """Reduce a model, a layer or an optimizer, unless its saved file can stand for it."""
    if uses_tensorflow() or not parts.needs_attributes(obj, pickler.table.namespace):
        return None
    original = parts.original_of(obj)
    if original is not obj:
        return operator.getitem, ((original,), 0)
    attributes = _attributes_of(obj)
    if obj is pickler.root and "_inbound_nodes" in attributes:
        attributes = _after_predecessors(obj, attributes, "_inbound_nodes")
    return parts.blank, (type(obj), parts.backend()), attributes, None, None, rebuild.set_dict


def reduce_symbol(tensor: Any, pickler: Pickler) -> Reduction | None:
    """Reduce a `KerasTensor` with which a pickle begins."""
    if tensor is not pickler.root or "_keras_history" not in vars(tensor) or uses_tensorflow():
        return None
    operation = tensor._keras_history.operation
    return _by_attributes(tensor, _after_predecessors(operation, vars(tensor), "_keras_history"))


def reduce_tracker(tracker: Any, _: Pickler) -> Reduction | None:
    """Reduce a `Tracker`, which has the addresses of the values that it tracks."""
    if uses_tensorflow():
        return None
    stores = {name: Call(ids_of, (tuple(store),)) for name, (_, store) in tracker.config.items()}
    return _by_attributes(tracker, vars(tracker) | {"stored_ids": stores})


def reduce_for_snapshot(obj: Any) -> Reduction:
    """Reduce a model, a layer or an optimizer, without changing how it is pickled as a variable."""
    return _by_attributes(obj, _attributes_of(obj))


def reduce_variable(variable: Any, _: Pickler) -> Reduction | None:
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


def reduce_container(obj: Any, _: Pickler) -> Reduction | None:
    """Reduce a tracked list, dict or set. Its methods need a tracker, which may not be loaded yet."""
    if uses_tensorflow():
        return None
    base: Any = next(kind for kind in updates.CONTAINERS if isinstance(obj, kind))
    items = list(obj.items() if isinstance(obj, dict) else obj)
    return _RECONSTRUCT, (type(obj), base, ()), (items, dict(vars(obj))), None, None, fill_container


def fill_container(container: Any, state: tuple[list[Any], dict[str, Any]]) -> None:
    """Give a tracked container its items and attributes."""
    items, attributes = state
    updates.set_items(container, items)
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


def node_keys(nodes: Iterable[tuple[Any, int]]) -> set[str]:
    """Return the keys of nodes, which contain the addresses of their operations."""
    make_key = importlib.import_module(_FUNCTION).make_node_key
    return {make_key(operation, index) for operation, index in nodes}


def ids_of(objects: Iterable[object]) -> set[int]:
    """Return the `id` of each object."""
    return set(map(id, objects))


def indices_by_id(objects: Iterable[object]) -> dict[int, int]:
    """Return the index of each object, by its `id`."""
    return {id(obj): index for index, obj in enumerate(objects)}
