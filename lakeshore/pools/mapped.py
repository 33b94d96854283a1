"""Pickles calls so that a write to a `numpy.memmap` either reaches its file or raises, and is never lost."""

from __future__ import annotations

import os
from pathlib import Path
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.cells import arrays
from lakeshore.errors import TransportError
from lakeshore.functions import capture
from lakeshore.functions.pickler import Pickler
from lakeshore.functions.plain import PlainPickler
from lakeshore.planes.paths import has_files_of
from lakeshore.planes.place import machine_id

_LONG: Final = 256


class MappingPickler(PlainPickler):
    """Pickles a writable memory map as its file name, and any other memory map as a copy."""

    def reducer_override(self, obj: Any) -> Any:
        """Return how to pickle `obj`."""
        return super().reducer_override(obj) if arrays.mapping_of(obj) is None else reduce_mapped(obj)


def reduce_mapped(array: Any) -> Any:
    """Return how to pickle a memory map, or a view of one."""
    whole = arrays.mapping_of(array)
    if arrays.writes_to_file(array) and whole.filename is not None and Path(whole.filename).is_file():
        place = arrays.reduce_mapped(array)[1]
        return open_mapped, (machine_id(), Path(whole.filename).stat().st_ino, type(array), *place)
    # A writable map of an unnamed file also becomes read-only.
    is_writable = whole.mode == "c" and array.flags.writeable
    return copy_of_mapped, (type(array), arrays.unmapped(array), is_writable)


def open_mapped(machine: str, inode: int, kind: type, file: str, *place: Any) -> Any:
    """Map the caller's file on the worker. Stored pickles refer to this function by name."""
    if not has_files_of(machine):
        raise TransportError(
            f"writes to the NumPy memmap of {file!r} would be lost, because the file and this worker are on "
            "different machines. Open the file with mode='r' and return the results instead of writing "
            "them. If you need to write to the file, use a worker on the machine that has the file."
        )
    if not Path(file).is_file() or Path(file).stat().st_ino != inode:
        raise TransportError(
            f"the NumPy memmap file {file!r} was removed or replaced after the call was submitted. Keep the "
            "file until the call has finished."
        )
    array = arrays.make_mapped(file, *place)
    return array if type(array) is kind else array.view(kind)


def copy_of_mapped(kind: type, array: Any, is_writable: bool) -> Any:
    """Rebuild a memory map that does not write to a file. Stored pickles refer to this function by name."""
    array = (array.copy(order="K") if is_writable and not array.flags.writeable else array).view(kind)
    array.flags.writeable = is_writable
    return array


class _Finder(Pickler):
    """Searches the objects in a pickle for a memory map, skipping the data of arrays."""

    is_found = False

    def persistent_id(self, obj: Any) -> int | None:
        """Skip a long container of scalars, which is much faster than pickling it."""
        is_long = type(obj) in (list, tuple, set) and len(obj) >= _LONG
        return 0 if is_long and ATOMS.issuperset(map(type, obj)) else None

    def reducer_override(self, obj: Any) -> Any:
        if arrays.mapping_of(obj) is not None:
            self.is_found = True
        elif not (arrays.is_array(obj) or arrays.is_tensor(obj)):
            return super().reducer_override(obj)
        return int, ()


def _is_simple_function(value: object) -> bool:
    """Return whether a function captures only constants and installed modules. This check is fast."""
    if type(value) is not FunctionType:
        return type(value) is BuiltinFunctionType and isinstance(value.__self__, ModuleType)
    used = (each.value for each in capture.names_of(value))
    return not capture.travels(value) or not (
        vars(value)
        or any(type(it) not in ATOMS and (type(it) is not ModuleType or capture.travels(it)) for it in used)
    )


def has_mapped(value: object) -> bool:
    """Return whether a value or a by-value function contains a memory map or a view of one."""
    if not registry.classes_with(Role.ARRAY) or _is_simple_function(value):
        return False
    with Path(os.devnull).open("wb") as nowhere:
        finder = _Finder(nowhere, "")
        try:
            finder.dump(value)
        except Exception:  # noqa: BLE001 - the submit reports what cannot be pickled
            return False
    return finder.is_found
