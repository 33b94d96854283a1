"""NumPy's options for printing and for errors, and its global random generator."""

from typing import Any

from lakeshore.cells.generators import GLOBAL_GENERATORS, OBJECTS, Generator, derived_seed
from lakeshore.cells.settings.base import SETTINGS, Setting


def _get_options(numpy: Any) -> tuple[dict[str, Any], dict[str, str]]:
    return numpy.get_printoptions(), numpy.geterr()


def _put_options(numpy: Any, value: tuple[dict[str, Any], dict[str, str]]) -> None:
    printing, errors = value
    numpy.set_printoptions(**printing)
    numpy.seterr(**errors)


def _get_state(random: Any) -> Any:
    state = random.get_state(legacy=False)
    inner = {
        name: value.tolist() if hasattr(value, "tolist") else value for name, value in state["state"].items()
    }
    return {**state, "state": inner}


def _is_seeded(random: Any) -> bool:
    # `numpy.random.seed` drops the sequence that was made from the system's entropy.
    return getattr(random.mtrand._rand._bit_generator, "_seed_seq", True) is None


def _next_bits(bits: Any, branch: object) -> Any:
    return type(bits)(derived_seed(bits.random_raw(2).tolist(), branch))


def _move_bits(bits: Any, branch: object) -> None:
    bits.__setstate__(_next_bits(bits, branch).__getstate__())  # with the sequence from which `spawn` draws


def _move_legacy(generator: Any, branch: object) -> None:
    generator.set_state(_next_bits(generator._bit_generator, branch).state)  # it drops a cached normal too


SETTINGS.add("numpy", Setting("NumPy settings", _get_options, _put_options))
GLOBAL_GENERATORS.add(
    "numpy.random",
    Generator(
        _get_state,
        lambda random, state: random.set_state(state),
        _is_seeded,
        lambda random, branch: _move_legacy(random.mtrand._rand, branch),
    ),
)
OBJECTS.add("numpy.random:BitGenerator", _move_bits)  # each `Generator` has one
OBJECTS.add("numpy.random:RandomState", _move_legacy)
