"""The states of the global random generators of GPUs, which a process keeps even if it lacks those GPUs."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any, Final

from lakeshore.base.patching import Patches
from lakeshore.integrations.torch.devices import backends

States = dict[str, list[bytes]]
"""The state of each GPU, by their type. A type that is missing starts from ``torch.initial_seed()``."""

_received: Final[States] = {}
"""The states that this process was given, until it sets a seed."""


def as_tensor(state: bytes) -> Any:
    """Return a state in the form that PyTorch takes."""
    torch = sys.modules["torch"]
    return torch.frombuffer(bytearray(state), dtype=torch.uint8)


def read() -> States:
    """Return the states of the GPUs that are in use here, and those that were received for all others."""
    states = {}
    for kind in backends.gpu_types():
        own = _own_states(kind)
        merged = own + _received.get(kind, [])[len(own) :]
        if merged:
            states[kind] = merged
    return states


def _own_states(kind: str) -> list[bytes]:
    backend = backends.module_of(kind)
    if not hasattr(backend, "get_rng_state") or _is_dormant(backend):
        return []
    if kind == "mps" and backends.count(kind):  # there is only one, and older versions take no index
        return [backend.get_rng_state().numpy().tobytes()]
    return [backend.get_rng_state(index).numpy().tobytes() for index in range(backends.count(kind))]


def _is_dormant(backend: Any) -> bool:
    """Return whether using a backend's generators would initialize it, which takes memory on each GPU."""
    return hasattr(backend, "is_initialized") and not backend.is_initialized()


def write(states: States) -> None:
    """Set the states of this process's GPUs, after that of the CPU. No GPU is initialized for this."""
    torch = sys.modules["torch"]
    seed = torch.initial_seed()
    for kind in backends.gpu_types():
        backend = backends.module_of(kind)
        if kind == "cuda" and torch.backends.cuda.is_built() and _is_dormant(backend):
            # The cell may still choose its GPUs, and counting them initializes the driver if NVML fails.
            _write(backend, seed, states.get(kind, []))
        elif hasattr(backend, "set_rng_state") and backends.count(kind):
            _write(backend, seed, states.get(kind, [])[: backends.count(kind)])
    _received.clear()
    _received.update(states)
    if states:
        _notice_seeds()


def _write(backend: Any, seed: int, states: list[bytes]) -> None:
    def on_initialization() -> None:
        for generator in backend.default_generators:
            generator.manual_seed(seed)
        for generator, state in zip(backend.default_generators, states, strict=False):
            generator.set_state(as_tensor(state))

    if _is_dormant(backend) and hasattr(backend, "_lazy_call"):
        # `torch.cuda._lazy_init` applies a pending seed after a pending `set_rng_state`, whichever came
        # first. In the place of the seed, the states replace an earlier seed and yield to a later one.
        backend._lazy_call(on_initialization, seed_all=True)
    elif backend is backends.module_of("mps"):
        backend.manual_seed(seed)
        if states:
            backend.set_rng_state(as_tensor(states[0]))
    else:
        backend.manual_seed_all(seed)
        for index, state in enumerate(states):
            backend.set_rng_state(as_tensor(state), index)


@functools.cache
def _notice_seeds() -> None:
    """Forget the received states whenever a seed is set, even the same seed as before.

    ``torch.manual_seed`` calls ``torch.cuda.manual_seed_all`` on every machine.
    """
    Patches().add(lambda: backends.module_of("cuda"), "manual_seed_all", _forgetting_states)


def _forgetting_states(set_seed: Callable[[int], None]) -> Callable[[int], None]:
    @functools.wraps(set_seed)
    def manual_seed_all(seed: int) -> None:
        _received.clear()
        set_seed(seed)

    return manual_seed_all
