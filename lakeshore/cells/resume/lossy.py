"""Save the built-in objects that pickles change or refuse: proxies of mappings, and matches of patterns."""

from __future__ import annotations

import gc
import re
from types import MappingProxyType
from typing import Any

from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.cells.resume.aspects import Aspect


class LossyPickles(Aspect):
    """Its reductions need nothing of the job, so any process can load them."""

    def reduce(self, obj: Any) -> Reduction | None:
        """Reduce a proxy so that it remains one, and a match to its search."""
        kind = type(obj)
        if kind is MappingProxyType:
            (mapping,) = gc.get_referents(obj)
            return _proxy, (mapping,)
        if kind is re.Match:
            return _match, (obj.re, obj.string, obj.pos, obj.endpos, obj.regs)
        return None


def _match(pattern: re.Pattern[Any], text: Any, start: int, end: int, spans: tuple[Any, ...]) -> Any:
    for position in (start, spans[0][0]):  # a later match of `finditer` is only found from its own start
        for find in (pattern.search, pattern.fullmatch):
            match = find(text, position, end)
            if match is not None and match.regs == spans:
                return match
    raise ValueError("its pattern does not find this match again")


def _proxy(mapping: Any) -> Any:
    return MappingProxyType(mapping)
