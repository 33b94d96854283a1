"""Send a validated function without the namespace in which its annotations were resolved."""

from __future__ import annotations

import copyreg
from typing import Any, Final

from lakeshore.functions.completions import COMPLETIONS, Sender

_FOR_SET_UP: Final = ("ns_resolver", "config_wrapper")
"""Only the creation of the validators reads these attributes. Neither survives pickling."""


def _reduce(wrapper: Any, sender: Sender) -> tuple[Any, ...] | None:
    if not getattr(wrapper, "__pydantic_complete__", False):  # the first call still needs the namespace
        return None
    slots = {name: getattr(wrapper, name) for name in wrapper.__slots__ if name not in _FOR_SET_UP}
    return copyreg.__newobj__, (type(wrapper),), (None, slots)  # type: ignore[attr-defined]


COMPLETIONS.add("pydantic._internal._validate_call:ValidateCallWrapper", _reduce)
