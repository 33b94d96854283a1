"""Stored pickles refer to this module."""

from lakeshore.integrations.stored_names import aliases

__getattr__ = aliases({"torch.devices.reducers": "make_device make_generator make_storage"})
