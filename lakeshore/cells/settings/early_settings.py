"""Apply the settings on which the loading of variables may depend, before the variables are loaded."""

from __future__ import annotations

from typing import Final

from lakeshore.cells.parcel import Parcel, unpack
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.settings import process_settings
from lakeshore.wire.parcel_records import Kind, label_of

_NAMES: Final = frozenset(
    Kind.SETTING.name_for(label) for label, setting in process_settings.SETTINGS.items() if setting.is_early
)


def apply(parcel: Parcel) -> None:
    """Apply the early settings of a parcel. The caller applies all of them later, and reports problems then.

    These settings are small and plain, so they are never stored as content, and can be unpacked twice.
    """
    early = parcel.only(lambda record: record.name in _NAMES)
    loaded = unpack(early, Table({}))
    process_settings.write({label_of(name): value for name, value, error in loaded if error is None})
