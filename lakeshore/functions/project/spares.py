"""Pickles the notebook's definitions that a call may look up by name, as when it loads a saved model.

Each spare has its own pickle, so one that the worker cannot load does no harm.
"""

from __future__ import annotations

import sys
from collections.abc import Container, Mapping
from types import FunctionType
from typing import Any, Final

from lakeshore.functions.pickler import BoundedFile
from lakeshore.functions.project.copying import CopyingPickler
from lakeshore.shipping.credentials import may_be_credential

SPARE_BYTES: Final = 1024 * 1024
"""The size limit for a value that the job may not need, or can compute again."""


class _SparePickler(CopyingPickler):
    """Refers by name to the definitions that the job has anyway. `known` has the `id` of each."""

    known: Container[int] = ()

    def reducer_override(self, obj: Any) -> Any:
        if id(obj) in self.known:
            return getattr, (self.copy_of(obj.__module__), obj.__qualname__)
        return super().reducer_override(obj)


def is_secret(name: str, value: object) -> bool:
    """Return whether a global looks like a credential, which is stored only for code that reads it."""
    return type(value) in (str, bytes, dict) and may_be_credential(name)


def spares_for(sent: Mapping[str, set[str]], *, has_functions: bool) -> tuple[dict[str, bytes], set[str]]:
    """Return a pickle of each class that is not among the `sent` globals, and the modules that these copy."""
    known = {id(value) for home in sent for name, value in _definitions(home).items() if name in sent[home]}
    spares = {}
    copied: set[str] = set()
    for name, value in _definitions("__main__").items():
        if id(value) in known or not (has_functions or isinstance(value, type)):
            continue
        file = BoundedFile(SPARE_BYTES, OverflowError)
        pickler = _SparePickler(file, name)
        pickler.known = known
        try:
            pickler.dump(pickler.framed(value))
        except Exception:  # noqa: BLE001, S112 - a user's object may raise anything, and the job may not need it
            continue
        if not _has_secret(pickler):
            spares[name] = file.getvalue()
            copied.update(pickler.sent)
            known.add(id(value))  # it refers only to earlier spares, so loading one never needs itself
    return spares, copied


def _definitions(home: str) -> dict[str, Any]:
    """Return the functions and classes that a module has under their own names."""
    return {
        name: value
        for name, value in vars(sys.modules[home]).copy().items()
        if issubclass(type(value), (type, FunctionType))
        and (value.__module__, value.__qualname__) == (home, name)
    }


def _has_secret(pickler: CopyingPickler) -> bool:
    for home, names in pickler.sent.items():
        original = pickler.original(home) or {}
        for name in names:
            value = original.get(name)
            attributes = vars(value) if issubclass(type(value), type) else {name: value}
            if any(is_secret(str(key), each) for key, each in attributes.items()):
                return True
    return False
