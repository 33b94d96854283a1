"""NumPy's options for printing and for errors, and its global random generator."""

import sys
from typing import Any

from lakeshore.cells.call_settings.features import PER_THREAD
from lakeshore.cells.generators import GLOBAL_GENERATORS, Generator
from lakeshore.cells.settings.base import SETTINGS, Setting


def _get_options(numpy: Any) -> tuple[dict[str, Any], dict[str, str]]:
    return numpy.get_printoptions(), numpy.geterr()


def _put_options(numpy: Any, value: tuple[dict[str, Any], dict[str, str]]) -> None:
    printing, errors = value
    numpy.set_printoptions(**printing)
    numpy.seterr(**errors)


def _put_in_thread(numpy: Any, value: tuple[dict[str, Any], dict[str, str]]) -> None:
    printing, errors = value
    if "numpy._core.printoptions" in sys.modules:  # before NumPy 2.1, all threads share these options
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


SETTINGS.add("numpy", Setting("NumPy settings", _get_options, _put_options))
GLOBAL_GENERATORS.add("numpy.random", Generator(_get_state, lambda m, state: m.set_state(state), _is_seeded))
PER_THREAD.add("numpy", Setting("NumPy settings", _get_options, _put_in_thread))
