"""Read and set the global random generators of `random`, NumPy and PyTorch, and detect seeding."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from lakeshore.integrations import libraries
from lakeshore.integrations.torch.devices import random_states
from lakeshore.patching import tolerating

_SMALL_SEED: Final = 2**32
"""PyTorch seeds itself with 64 random bits, and people choose smaller numbers."""
_FIRST_WORD: Final = 0x80000000
"""The first word of the Mersenne Twister between `random.seed` and the first draw (``init_by_array``)."""


class Generator(NamedTuple):
    """Accessors for one library's generator. Each function takes the library's module.

    Attributes
    ----------
    is_seeded : callable
        Returns True if the generator's state shows that it was seeded.
    """

    get: Callable[[Any], Any]
    put: Callable[[Any, Any], object]
    is_seeded: Callable[[Any], bool]


def _get_numpy(random: Any) -> Any:
    state = random.get_state(legacy=False)
    inner = {
        name: value.tolist() if hasattr(value, "tolist") else value for name, value in state["state"].items()
    }
    return {**state, "state": inner}


def _get_torch(torch: Any) -> list[Any]:
    """Return the CPU's state, each CUDA state, and then a dict for other types of GPU if there are any."""
    on_gpus = random_states.read()
    states: list[Any] = [torch.get_rng_state().numpy().tobytes(), *on_gpus.pop("cuda", ())]
    if on_gpus:
        states.append(on_gpus)
    return states


def _put_torch(torch: Any, states: list[Any]) -> None:
    on_cpu, *on_cuda = states
    on_gpus: random_states.States = {}
    if isinstance(states[-1], dict):
        on_gpus |= on_cuda.pop()
    if on_cuda:
        on_gpus["cuda"] = on_cuda
    torch.set_rng_state(random_states.as_tensor(on_cpu))
    random_states.write(on_gpus)


GENERATORS: Final = {
    "random": Generator(
        lambda random: random.getstate(),
        lambda random, state: random.setstate(state),
        lambda random: False,  # a new generator looks like a seeded one
    ),
    "numpy.random": Generator(
        _get_numpy,
        lambda random, state: random.set_state(state),
        # `numpy.random.seed` drops the sequence that was made from the system's entropy.
        lambda random: getattr(random.mtrand._rand._bit_generator, "_seed_seq", True) is None,
    ),
    "torch": Generator(_get_torch, _put_torch, lambda torch: torch.initial_seed() < _SMALL_SEED),
}
"""The generators, by the name of the library's module."""


def states() -> dict[str, Any]:
    """Return the state of each generator whose library is loaded, as plain values."""
    found = {}
    for name, generator in GENERATORS.items():
        module = libraries.loaded(name)
        if module is not None:
            with tolerating(f"read the random state of {name}"):
                found[name] = generator.get(module)
    return found


def shows_seed(name: str) -> bool:
    """Return whether the state of a library's generator shows that it was seeded."""
    module = libraries.loaded(name)
    if module is not None:
        with tolerating(f"read the random state of {name}"):
            return bool(GENERATORS[name].is_seeded(module))
    return False


def was_just_seeded(name: str, state: Any) -> bool:
    """Return whether a generator that has just changed to `state` was seeded."""
    if name != "random":
        return shows_seed(name)
    _, words, _ = state
    return bool(words[0] == _FIRST_WORD)
