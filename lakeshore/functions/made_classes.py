"""Remember the classes that pickles have made, so that another pickle of the same job can refer to them."""

from __future__ import annotations

from typing import Final
from weakref import WeakValueDictionary

from cloudpickle import cloudpickle as engine

by_id: Final[WeakValueDictionary[object, type]] = WeakValueDictionary()
"""The latest copy of each class, by the `id_of` its original."""


def id_of(cls: type) -> str:
    """Return the id that a class has in all pickles of this process."""
    return str(engine._get_or_create_tracker_id(cls))
