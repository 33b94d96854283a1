"""Carry a class's registration as a serializable object of Keras."""

from typing import Any

from lakeshore.functions.registries import Entry, Registry, add_registry


def _read(names: Any, cls: type) -> Entry | None:
    if cls not in names.GLOBAL_CUSTOM_NAMES:
        return None
    package, _, name = names.GLOBAL_CUSTOM_NAMES[cls].partition(">")
    return {"package": package, "name": name}


def _write(names: Any, cls: type, entry: Entry) -> None:
    names.register_keras_serializable(**entry)(cls)


add_registry(Registry("keras.src.saving.object_registration", "GLOBAL_CUSTOM_NAMES", _read, _write, order=3))
