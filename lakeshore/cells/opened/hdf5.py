"""Stored pickles refer to this module."""

from lakeshore.cells.opened.reducers import close_outdated as close_outdated
from lakeshore.integrations.stored_names import aliases

__getattr__ = aliases({"h5py.pickling": "closed reopen"})
