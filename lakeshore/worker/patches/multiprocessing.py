"""Patch the picklers of multiprocessing and joblib to send a job's by-value functions and classes."""

from __future__ import annotations

import pkgutil
from types import FunctionType, ModuleType
from typing import Any

from lakeshore.base import hooks
from lakeshore.base.patching import Patches
from lakeshore.functions import submitter


def patch(patches: Patches, module: ModuleType) -> None:
    """Patch the pickler in `multiprocessing.reduction`."""
    _patch_pickler(patches, module.ForkingPickler)


def patch_joblib(patches: Patches, module: ModuleType) -> None:
    """Patch the pickler in `joblib.pool`, which joblib's multiprocessing backend uses."""
    _patch_pickler(patches, module.CustomizablePickler)


def _patch_pickler(patches: Patches, pickler: type) -> None:
    """Make `pickler` send functions and classes by value if another process could not import them."""
    from lakeshore.functions.pickler import dumps, loads  # only needed if a job uses processes

    def reduce(pickler: object, obj: Any) -> Any:
        # `isinstance` would ask a proxy for its ``__class__``, which may raise.
        if not issubclass(type(obj), (FunctionType, type)):
            return NotImplemented
        if not _is_importable(obj):
            return loads, (dumps(obj),)
        if obj.__module__ == "__main__" and submitter.of_job.main is not None:
            return hooks.reduce_for_process(obj)
        return NotImplemented

    patches.add(lambda: pickler, "reducer_override", lambda _: reduce, create=True)


def _is_importable(obj: Any) -> bool:
    try:
        return pkgutil.resolve_name(f"{obj.__module__}:{obj.__qualname__}") is obj
    except Exception:  # noqa: BLE001 - the lookup runs the code of a lazy module or of a metaclass
        return False
