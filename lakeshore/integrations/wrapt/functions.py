"""Wrap a decorated function again in the other process."""

from __future__ import annotations

import operator
import sys
from typing import Any

from lakeshore.functions.completions import COMPLETIONS, Sender
from lakeshore.functions.reducers import reduce_to_name


def _reduce(proxy: Any, sender: Sender) -> tuple[Any, ...] | None:
    """Reduce the library's own wrappers. A subclass may have further state."""
    wrapt = sys.modules["wrapt"]
    if type(proxy) is wrapt.BoundFunctionWrapper:
        instance = proxy._self_instance
        owner = getattr(proxy, "_self_owner", type(instance))  # version 1.17 has added it
        return operator.methodcaller("__get__", instance, owner), (proxy._self_parent,)
    if type(proxy) is not wrapt.FunctionWrapper:
        return None
    # The compiled class names a module that cannot be imported.
    wrap = operator.methodcaller(
        "FunctionWrapper", proxy.__wrapped__, proxy._self_wrapper, proxy._self_enabled
    )
    return reduce_to_name(proxy, sender) or (wrap, (wrapt,))


COMPLETIONS.add("wrapt:ObjectProxy", _reduce)
COMPLETIONS.add("_wrappers:ObjectProxy", _reduce)
