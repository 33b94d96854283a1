"""Keep the names by which stored pickles refer to the functions and classes of integrations.

Queued jobs and stored results contain these names, digests depend on them, and older workers look for them.
`tests/released/test_pickled_names.py` lists them all.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

T = TypeVar("T", bound=Callable[..., Any])


def stored_as(module: str) -> Callable[[T], T]:
    """Make pickles refer to a function or class as a member of another module of lakeshore."""

    def rename(obj: T) -> T:
        home = importlib.import_module(f"lakeshore.{module}")
        obj.__module__ = home.__name__  # this very object, which a pickle stores only once
        setattr(home, obj.__name__, obj)
        return obj

    return rename


def aliases(homes: Mapping[str, str]) -> Callable[[str], object]:
    """Return the ``__getattr__`` of such a module, which loads the integration that a pickle needs."""

    def find(name: str) -> object:
        for home, names in homes.items():
            if name in names.split():
                return getattr(importlib.import_module(f"lakeshore.integrations.{home}"), name)
        raise AttributeError(name)

    return find
