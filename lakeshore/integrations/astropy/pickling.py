"""Pickle a FITS file that is open for reading. The data that was already read travels as arrays."""

from __future__ import annotations

from typing import Any

from lakeshore.cells.pickling.reducers import REDUCERS, Pickler
from lakeshore.cells.pickling.reductions import Reduction, by_attributes


def _reduce_file(file: Any, _: Pickler) -> Reduction | None:
    """Leave out the memory map, which the next read creates again."""
    return by_attributes(file, {"_mmap": None}) if file.readonly else None


def _read_headers(units: Any, _: Pickler) -> None:
    """Read the remaining headers now, since pickle's iteration would do so after it has taken the state."""
    len(units)


REDUCERS.add("astropy.io.fits.file:_File", _reduce_file)
REDUCERS.add("astropy.io.fits:HDUList", _read_headers)
