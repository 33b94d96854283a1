"""Apply the settings on which the loading of variables may depend, before the variables are loaded."""

from __future__ import annotations

import contextlib

from lakeshore.cells.parcel import Parcel, unpack
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.settings import process_settings
from lakeshore.wire.parcel_records import Kind, label_of


def _is_early(name: str) -> bool:
    if Kind.SETTING.includes(name):
        with contextlib.suppress(LookupError):
            _, setting = process_settings.find(label_of(name))
            return setting.is_early
    return False


def apply(parcel: Parcel) -> None:
    """Apply the early settings of a parcel. The caller applies all of them later, and reports problems then.

    These settings are small and plain, so they are never stored as content, and can be unpacked twice.
    """
    early = parcel.only(lambda record: _is_early(record.name))
    loaded = unpack(early, Table({}))
    process_settings.write({label_of(name): value for name, value, error in loaded if error is None})
