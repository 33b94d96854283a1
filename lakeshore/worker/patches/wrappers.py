"""Build the replacement of a function from a hook that receives the original."""

import functools
from collections.abc import Callable
from typing import Any

Function = Callable[..., Any]


def around(hook: Function, module: str | None = None) -> Callable[[Function], Function]:
    """Return a `replace` for `Patches.add`, whose result calls ``hook(original, *args, **kwargs)``.

    `module` is where pickle finds the replacement, if another module defines the original.
    """

    def replace(original: Function) -> Function:
        @functools.wraps(original)
        def replacement(*args: Any, **kwargs: Any) -> Any:
            return hook(original, *args, **kwargs)

        replacement.__module__ = module or replacement.__module__
        return replacement

    return replace
