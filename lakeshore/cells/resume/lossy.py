"""Pickle exactly the objects that their own pickles would change: proxies and subclasses of containers."""

from __future__ import annotations

import gc
from types import MappingProxyType
from typing import Any, Final

from lakeshore.analysis.modules import is_users_definition
from lakeshore.cells import updates
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.cells.resume.aspects import Aspect

_FILLING: Final = ("__setitem__", "append", "extend")
"""The methods through which a pickle gives a container its items."""
_PICKLING: Final = (
    "__reduce__",
    "__reduce_ex__",
    "__getstate__",
    "__setstate__",
    "__getnewargs__",
    "__slots__",
)


class LossyPickles(Aspect):
    """Its reductions need nothing of the job, so any process can load them."""

    def reduce(self, obj: Any) -> Reduction | None:
        """Reduce a proxy so that it remains one, and a container so that its methods do not run again."""
        kind = type(obj)
        if kind is MappingProxyType:
            (mapping,) = gc.get_referents(obj)
            return _proxy, (mapping,)
        if issubclass(kind, (dict, list)) and _processes_items(kind):
            items = list(obj.items() if isinstance(obj, dict) else obj)
            return _blank, (kind,), (dict(vars(obj)), items), None, None, _fill
        return None


def _processes_items(kind: type) -> bool:
    """Return whether a user's subclass of `dict` or `list` would process its items again on loading."""
    own = [base for base in kind.__mro__ if base not in (dict, list, object)]
    names = {name for base in own for name in vars(base)}
    if names.isdisjoint(_FILLING) or not names.isdisjoint(_PICKLING):
        return False
    return all(map(is_users_definition, own))


def _proxy(mapping: Any) -> Any:
    return MappingProxyType(mapping)


def _blank(kind: Any) -> Any:
    return (dict if issubclass(kind, dict) else list).__new__(kind)


def _fill(container: Any, state: tuple[dict[str, Any], list[Any]]) -> None:
    attributes, items = state
    vars(container).update(attributes)
    updates.set_items(container, items)
