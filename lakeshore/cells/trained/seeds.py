"""Pickle a model or a layer of Keras with what its saved file lacks: its seeds and its history."""

from __future__ import annotations

import importlib
import random  # noqa: TID251 - to undo the draws of Keras from the global generator
from collections.abc import Callable
from typing import Any, Final

from lakeshore.cells import libraries

_HISTORY: Final = "keras.src.callbacks.history"


def reduce_layer(layer: Any) -> Any:
    """Reduce a layer. Without its seeds, a loaded `Dropout` would draw other numbers in each process."""
    reduced = layer.__reduce_ex__(5)
    states = [generator.state.numpy().tolist() for generator in _generators_of(layer)]
    history = _history_of(layer)
    if not (states or history) or len(reduced) != 2:  # a subclass may have its own format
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


def _generators_of(layer: Any) -> list[Any]:
    return [generator for each in layer._flatten_layers() for generator in each._seed_generators]
