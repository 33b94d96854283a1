"""Carry a class's registration with the serialization of Flax."""

from typing import Any

from lakeshore.functions.registries import Entry, Registry, add_registry


def _read(serialization: Any, cls: type) -> Entry | None:
    if cls not in serialization._STATE_DICT_REGISTRY:
        return None
    to_state, from_state = serialization._STATE_DICT_REGISTRY[cls]
    return {"ty_to_state_dict": to_state, "ty_from_state_dict": from_state}


def _write(serialization: Any, cls: type, entry: Entry) -> None:
    serialization.register_serialization_state(cls, **entry, override=True)


add_registry(Registry("flax.serialization", "_STATE_DICT_REGISTRY", _read, _write, order=1))
