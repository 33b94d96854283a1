"""Say that Pyro's parameter store does not travel between a notebook and a job in another process.

A setting is copied apart from the variables. Modules and optimizers would stop sharing the store's tensors,
and training would silently have no effect. These settings therefore only fail, which gives a note.
"""

from typing import Any, Final

from lakeshore.cells.settings.base import SETTINGS, Setting
from lakeshore.errors import NotSupported

PRIMITIVES: Final = "pyro.primitives"
"""The module with ``get_param_store``. A library for hydrodynamics is also imported as ``pyro``."""

_NAME: Final = "parameter store of Pyro"
_ADVICE: Final = "lakeshore does not copy it; use `save` and `load` of `pyro.get_param_store()`"


def _check_is_empty(primitives: Any) -> None:
    if primitives.get_param_store():
        raise NotSupported(_ADVICE)


def _check_has_no_holder(_: object, holder: str | None) -> None:
    if holder is not None:
        raise NotSupported(_ADVICE)


SETTINGS.add(PRIMITIVES, Setting(_NAME, _check_is_empty, _check_has_no_holder))
