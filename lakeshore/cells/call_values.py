"""Store a call's value like a variable of a cell, if it has no ordinary pickle. A trained `Trainer` has none.

Stored results refer to `load` by name.
"""

from __future__ import annotations

import contextlib
import pickle
from collections.abc import Callable, Mapping
from typing import Any, Final

from lakeshore.base.stored_code import before_code
from lakeshore.base.text import first_line
from lakeshore.base.warning import warn_user
from lakeshore.cells import rebuild
from lakeshore.cells.call_settings.records import small_pickle
from lakeshore.cells.parcel import Packer, Parcel, unpack
from lakeshore.cells.pickling.table import Table
from lakeshore.functions.completions import left_parts, report_left
from lakeshore.functions.project import running
from lakeshore.functions.results import pickled, storable
from lakeshore.wire.codecs import LoadsAs, load_pickle
from lakeshore.wire.parcel_records import StoredRecords, records_to_stored

_NAME: Final = "result"
_CONTAINERS: Final = (dict, list, tuple)
_MOST_ITEMS: Final = 100


class _Packer(Packer):
    def _keys(self, clients: list[Any]) -> Mapping[str, str | None]:
        return {}  # as in any other result, a text stays even if it looks like a key


def as_variable(value: object, reduce_class: Callable[[type], Any]) -> LoadsAs | None:
    """Return an object whose ordinary pickle loads as `value`, or None if no cell could return that."""
    # With an empty namespace, the notebook's functions take their globals along, as in any other result.
    table = Table({})
    table.reduce_class = reduce_class
    packer = _Packer(table)
    job = running.current()
    with contextlib.nullcontext() if job is None else job.hidden():  # the reader may lack the job's modules
        probe = packer.add(_NAME, value)
        parcel = packer.pack()
    if probe is None or packer.refused:
        return None
    if (collected := left_parts.get()) is not None:
        collected.update(packer.left_behind)
    else:
        report_left(packer.left_behind)
    rest = None
    clients = packer.clients_in(_NAME)
    if probe.files or clients:
        rest = pickled(storable(value, without=clients)).data
    elif type(value) in _CONTAINERS:
        with contextlib.suppress(Exception):  # it contains itself, or has a key without a pickle
            rest = small_pickle(_small_items(value))
    parts = [pickle.PickleBuffer(part) for part in parcel.parts]
    return LoadsAs(load, (records_to_stored(parcel.records), parts, bool(probe.by_value), rest))


def _small_items(value: Any) -> Any:
    """Return a copy of nested containers with a text in place of each item that has no small pickle."""
    with contextlib.suppress(Exception):  # a user's object may raise anything
        small_pickle(value)
        return value
    if type(value) is dict:
        return {key: _small_items(item) for key, item in value.items()}
    if type(value) in _CONTAINERS and len(value) <= _MOST_ITEMS:
        return type(value)(map(_small_items, value))
    return f"<not loaded: {type(value).__qualname__}>"


def load(records: StoredRecords, parts: list[Any], has_code: bool, rest: bytes | None) -> Any:
    """Return the value of `as_variable`.

    A part may need a package, a file or a credential that the reader lacks. `rest` is then loaded instead, so
    that the job's scores are not lost with that part.
    """
    if has_code:
        before_code.get()()
    writable = [bytearray(part) if memoryview(part).readonly else part for part in parts]
    with rebuild.keeping_modules():
        (loaded,) = unpack(Parcel.read(records, writable), Table({}))
    if loaded.error is None:
        return loaded.value
    if rest is None:
        raise loaded.error
    warn_user(f"part of the job's value was replaced with text: {first_line(str(loaded.error), 300)}")
    return load_pickle(rest, [])
