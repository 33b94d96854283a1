"""Pickle a model of Keras as its saved file, with what that lacks: its code, seeds and history.

`lakeshore.integrations.keras.attributes` pickles the objects for which a file is not enough.
"""

from __future__ import annotations

import importlib
import io
import random  # noqa: TID251 - to undo the draws of Keras from the global generator
import re
import zipfile
from collections.abc import Callable, Iterator
from typing import Any, Final

from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.pickling.input_digests import NOISE, Noise
from lakeshore.cells.pickling.reducers import REDUCERS, Pickler
from lakeshore.cells.pickling.reductions import REPEATABLE_SETTERS
from lakeshore.integrations.keras import attributes, parts

_ADDRESS: Final = re.compile(rb'"shared_object_id": \d+')
_HISTORY: Final = "keras.src.callbacks.history"


def _reduce_layer(layer: Any, pickler: Pickler) -> Any:
    """Reduce a layer. Without its seeds, a loaded `Dropout` would draw other numbers in each process."""
    exact = attributes.reduce_saveable(layer, pickler)
    if exact is not None:
        return exact
    reduced = layer.__reduce_ex__(5)
    if len(reduced) != 2:  # a subclass may have its own format
        return reduced
    custom = parts.custom_code(parts.parts_of([layer]).values())
    seeds = {place: each.seed for place, each in _initializers_of(layer).items()}
    if custom or seeds:
        reduced = load_custom, (*reduced, custom, seeds)
    states = [generator.state.numpy().tolist() for generator in _generators_of(layer)]
    history = _history_of(layer)
    if not (states or history):
        return reduced
    return load_layer, (*reduced, states, history)


def _history_of(layer: Any) -> dict[str, Any]:
    """Return the data of the `History` that `fit` has left. The object itself refers back to its model."""
    history = vars(layer).get("history")
    if not libraries.is_instance(history, _HISTORY, "History"):
        return {}
    return {name: value for name, value in vars(history).items() if name in ("history", "epoch", "params")}


def load_layer(
    load: Callable[..., Any], arguments: tuple[Any, ...], states: list[list[int]], history: dict[str, Any]
) -> Any:
    """Load a layer, and give it its seeds and its history."""
    before = random.getstate()
    try:
        layer = load(*arguments)
    finally:
        random.setstate(before)  # each new generator draws its seed from it
    generators = _generators_of(layer)
    if len(generators) == len(states):  # another version of Keras may have other generators
        for generator, state in zip(generators, states, strict=True):
            generator.state.assign(state)
    if history:
        layer.history = importlib.import_module(_HISTORY).History()
        layer.history.set_model(layer)
        vars(layer.history).update(history)
    return layer


def load_custom(
    load: Callable[..., Any], arguments: tuple[Any, ...], custom: list[Any], seeds: dict[tuple[int, str], int]
) -> Any:
    """Load a layer that has the user's classes or functions, or whose weights have not been drawn yet."""
    saving = importlib.import_module("keras").saving
    by_name = {name: code for code in custom for name in (code.__name__, saving.get_registered_name(code))}
    with saving.custom_object_scope(by_name):
        layer = load_layer(load, arguments, [], {})
    for place, initializer in _initializers_of(layer).items():
        initializer.seed = seeds.get(place, initializer.seed)
    return layer


def _initializers_of(layer: Any) -> dict[tuple[int, str], Any]:
    """Return the random initializers of the layers that are not built, by layer and attribute."""
    found = {}
    for index, each in enumerate(layer._flatten_layers()):
        if each.built:
            continue
        for name, value in vars(each).items():
            is_initializer = libraries.is_instance(value, "keras.initializers", "Initializer")
            if is_initializer and type(vars(value).get("seed")) is int:
                found[index, name] = value
    return found


def _generators_of(layer: Any) -> list[Any]:
    return [generator for each in layer._flatten_layers() for generator in each._seed_generators]


def _noise_in(_: Any, reduced: Any) -> Iterator[Noise]:
    """Yield the archive among a reduction's arguments, which has addresses and the time of its saving."""
    arguments = list(reduced[1]) if isinstance(reduced, tuple) else []
    for argument in arguments:
        if type(argument) is tuple:
            arguments += argument
        elif type(argument) is io.BytesIO and zipfile.is_zipfile(argument):
            yield Noise(argument, _members_of(argument))


def _members_of(file: io.BytesIO) -> tuple[tuple[str, bytes], ...]:
    """Read a saved object: https://keras.io/guides/serialization_and_saving/#how-to-save-and-load-a-model."""
    with zipfile.ZipFile(file) as archive:
        members = {name: archive.read(name) for name in archive.namelist()}
    members.pop("metadata.json", None)  # the version and the date
    indexes: dict[bytes, int] = {}

    def index_of(address: re.Match[bytes]) -> bytes:
        return b"%d" % indexes.setdefault(address[0], len(indexes))

    members["config.json"] = _ADDRESS.sub(index_of, members["config.json"])
    return tuple(members.items())


_GRAPHS: Final = Needs(
    "send the seeds and the shared layers of models",
    ["keras.src.ops.function:make_node_key", "keras.src.layers.layer:Layer._flatten_layers"],
    attributes=["_inbound_nodes", "_nodes_by_depth", "_seed_generators", "_trainable_variables"],
)
REDUCERS.add("keras.src.layers.layer:Layer", _reduce_layer, _GRAPHS)
REDUCERS.add("keras.src:KerasSaveable", attributes.reduce_saveable, _GRAPHS)
REDUCERS.add("keras.src.backend:KerasTensor", attributes.reduce_symbol, _GRAPHS)
REDUCERS.add("keras.src.backend:Variable", attributes.reduce_variable)
REDUCERS.add("keras.src.utils.tracking:Tracker", attributes.reduce_tracker)
for _name in ("TrackedDict", "TrackedList", "TrackedOrderedDict", "TrackedSet"):
    REDUCERS.add(f"keras.src.utils.tracking:{_name}", attributes.reduce_container)
REPEATABLE_SETTERS.append(attributes.fill_container)
NOISE.add("keras:KerasSaveable", _noise_in)
