"""The random generators of Numba's compiled code."""

from typing import Any

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.settings.base import SETTINGS, Setting


def _get_states(helpers: Any) -> list[Any]:
    pointers = (helpers.rnd_get_py_state_ptr(), helpers.rnd_get_np_state_ptr())
    return [list(helpers.rnd_get_state(pointer)) for pointer in pointers]


def _put_states(helpers: Any, states: list[Any]) -> None:
    pointers = (helpers.rnd_get_py_state_ptr(), helpers.rnd_get_np_state_ptr())
    for pointer, (index, words) in zip(pointers, states, strict=True):
        helpers.rnd_set_state(pointer, (index, list(words)))


SETTINGS.add(
    "numba._helperlib",
    Setting("Numba generators", _get_states, _put_states, is_sent=False),
    Needs("save the random state", ["numba._helperlib:rnd_get_state", "numba._helperlib:rnd_set_state"]),
)
