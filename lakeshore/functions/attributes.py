"""Choose the attributes that a completion adds to a pickle, without making that pickle fail."""

from __future__ import annotations

from collections.abc import Container, Mapping
from contextvars import ContextVar
from typing import Any, Final

from lakeshore.analysis.modules import names_installed_module
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.base.patching import Assigned
from lakeshore.functions.capture import type_name
from lakeshore.functions.completions import Sender, left_parts
from lakeshore.functions.pickler import size_of

_is_trying: Final = ContextVar("lakeshore_tries_attribute", default=False)


def can_add(value: object) -> bool:
    """Return whether an optional part can be pickled."""
    if type(value) in ATOMS:
        return True
    if _is_trying.get():  # a part may lead back to its owner, so a trial omits further optional parts
        return False
    with Assigned(_is_trying, True), Assigned(left_parts, None):
        return size_of(value) > 0


def picklable(owner: object, attributes: Mapping[str, Any], sender: Sender) -> dict[str, Any]:
    """Return the attributes that can be pickled, and name the others."""
    kept = {}
    for name, value in attributes.items():
        if can_add(value):
            kept[name] = value
        else:
            sender.leave(f"the attribute `{type(owner).__name__}.{name}` (a {type_name(value)})")
    return kept


def assigned(obj: object, known: Container[str] = ()) -> dict[str, Any]:
    """Return an object's attributes, without `known` ones, cached properties and a library's private ones."""
    kind = type(obj)
    found = {}
    for name, value in attributes_of(obj).items():
        if name in known or (str(name).startswith("_") and names_installed_module(kind.__module__)):
            continue
        if not any(hasattr(type(vars(base).get(name)), "__get__") for base in kind.__mro__):
            found[name] = value
    return found
