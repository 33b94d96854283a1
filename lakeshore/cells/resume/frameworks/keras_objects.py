"""`KerasObjects`: pickle the objects of Keras 3 by their attributes, and save its global state.

Keras pickles each model, layer or optimizer as a saved file. An optimizer or a layer that is also a variable
would stop being shared with its model, seeds would be reset, and the notebook's own classes could not be
loaded. Attributes only fit the same version and backend, which all attempts of a job have.
"""

from __future__ import annotations

import collections
import copyreg
import importlib
import sys
from collections.abc import Iterable
from typing import Any, Final

from lakeshore.cells import libraries, rebuild, updates
from lakeshore.cells.resume.aspects import Aspect, Session
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.trained.reductions import Call, Reduction

_SAVEABLE: Final = "keras.src.saving.keras_saveable"
_TRACKING: Final = "keras.src.utils.tracking"
_FUNCTION: Final = "keras.src.ops.function"
_GLOBAL_STATE: Final = "keras.src.backend.common.global_state"
_GLOBALS: Final = ("global_seed_generator", "global_random_seed", "object_name_uids", "dtype_policy")
_CACHES: Final = ("train_function", "test_function", "predict_function", "_jax_state", "_eval_epoch_iterator")
"""The attributes of a model that Keras makes again if they are None."""
_CONTAINERS: Final = (collections.OrderedDict, dict, list, set)
_RECONSTRUCT: Final = copyreg._reconstructor  # type: ignore[attr-defined]


def uses_tensorflow() -> bool:
    """Return whether Keras's objects also have the attributes of TensorFlow, which cannot be pickled."""
    return bool(sys.modules["keras"].config.backend() == "tensorflow")


class KerasObjects(Aspect):
    """The objects of Keras. Its fact is whether the snapshot has one as a saved file."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._is_loaded = False
        self._files: set[int] = set()

    def objects(self) -> dict[str, Any]:
        """Return the global seed, the counters of automatic names, and the default dtype policy."""
        self._files.clear()
        self._is_loaded = libraries.loaded("keras") is not None and _SAVEABLE in sys.modules
        if not self._is_loaded:
            return {}
        attributes = vars(sys.modules[_GLOBAL_STATE].GLOBAL_STATE_TRACKER)
        return {name: attributes[name] for name in _GLOBALS if name in attributes}

    def restore(self, objects: dict[str, Any]) -> None:
        """Set the global state."""
        for name, value in objects.items():
            importlib.import_module(_GLOBAL_STATE).set_global_attribute(name, value)

    def reduce(self, obj: Any) -> Reduction | None:
        """Return the reduction of an object of Keras whose own pickle is wrong."""
        if not self._is_loaded:
            return None
        if libraries.is_instance(obj, _SAVEABLE, "KerasSaveable"):
            if uses_tensorflow():
                self._check_is_alone(obj)
                return None
            return _by_attributes(obj, _attributes_of(obj))
        if type(obj).__module__ != _TRACKING:
            return None
        if isinstance(obj, _CONTAINERS):
            return _reduce_container(obj)
        if libraries.is_instance(obj, _TRACKING, "Tracker"):
            stores = {name: Call(ids_of, (tuple(store),)) for name, (_, store) in obj.config.items()}
            return _by_attributes(obj, vars(obj) | {"stored_ids": stores})
        return None

    def _check_is_alone(self, obj: object) -> None:
        self._files.add(id(obj))
        if len(self._files) > 1:
            raise Obstacle(
                "with TensorFlow, Keras saves each model, layer and optimizer as a separate file, so they "
                "would stop sharing their weights. Keep only the model in a variable"
            )

    def facts(self) -> bool:
        """Return whether an object was pickled as a saved file."""
        return bool(self._files)

    def prepare(self, facts: bool) -> None:
        """Say what a saved file lacks."""
        if facts:
            self.session.note(
                "a Keras model was restored from a saved file, so it has lost any attribute that is "
                "neither a weight nor in its configuration"
            )


def _by_attributes(obj: object, attributes: dict[str, Any]) -> Reduction:
    # This bypasses ``__new__``, which wraps methods, and ``__setattr__``, which tracks the values.
    return _RECONSTRUCT, (type(obj), object, None), attributes, None, None, rebuild.set_dict


def _reduce_container(obj: Any) -> Reduction:
    """Reduce a tracked list, dict or set. Its methods need a tracker, which may not be loaded yet."""
    base: Any = next(kind for kind in _CONTAINERS if isinstance(obj, kind))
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
