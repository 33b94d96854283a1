"""What a spare must know about the imports of particular libraries. See `lakeshore.worker.spares`."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Collection
from typing import Final

_LEAST_ENTROPY: Final = 2**96
"""NumPy takes 128 bits from the system if it gets no seed. Nobody chooses a seed as large as this."""


def large_modules() -> Collection[str]:
    """Return what is worth importing ahead if a notebook has its library, even only through another one."""
    # PyTorch imports `_dynamo` for its first optimizer.
    return ("jax", "matplotlib", "numpy", "pandas", "scipy", "sklearn", "torch._dynamo", "transformers")


def seeders_of_imports() -> list[Callable[[], object]]:
    """Return what gives a new seed to each generator that the system has seeded since `gc.freeze`."""
    objects = gc.get_objects()
    seeders: list[Callable[[], object]] = []
    if (numpy := sys.modules.get("numpy.random")) is not None:
        for each in objects:
            if issubclass(type(each), numpy.BitGenerator):
                entropy = getattr(each._seed_seq, "entropy", None)
                if type(entropy) is int and entropy >= _LEAST_ENTROPY:
                    seeders.append(each.__init__)
    if (torch := sys.modules.get("torch")) is not None and any(each is torch for each in objects):
        seeders.append(torch.default_generator.seed)
    return seeders
