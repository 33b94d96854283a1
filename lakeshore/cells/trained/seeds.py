"""Pickle a model or a layer of Keras with the states of its seed generators, which its saved file lacks."""

from __future__ import annotations

import random  # noqa: TID251 - to undo the draws of Keras from the global generator
from collections.abc import Callable
from typing import Any


def reduce_layer(layer: Any) -> Any:
    """Reduce a layer. Without its seeds, a loaded `Dropout` would draw other numbers in each process."""
    reduced = layer.__reduce_ex__(5)
    states = [generator.state.numpy().tolist() for generator in _generators_of(layer)]
    if not states or len(reduced) != 2:  # a subclass may have its own format
        return reduced
    return load_layer, (*reduced, states)


def load_layer(load: Callable[..., Any], arguments: tuple[Any, ...], states: list[list[int]]) -> Any:
    """Load a layer, and give its seed generators their states."""
    before = random.getstate()
    try:
        layer = load(*arguments)
    finally:
        random.setstate(before)  # each new generator draws its seed from it
    generators = _generators_of(layer)
    if len(generators) == len(states):  # another version of Keras may have other generators
        for generator, state in zip(generators, states, strict=True):
            generator.state.assign(state)
    return layer


def _generators_of(layer: Any) -> list[Any]:
    return [generator for each in layer._flatten_layers() for generator in each._seed_generators]
