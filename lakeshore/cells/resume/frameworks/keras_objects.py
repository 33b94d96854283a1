"""Stored pickles refer to this module."""

from lakeshore.integrations.stored_names import aliases

__getattr__ = aliases({"keras.attributes": "fill_container ids_of indices_by_id node_keys"})
