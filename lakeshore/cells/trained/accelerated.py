"""Stored pickles refer to this module."""

from lakeshore.integrations.stored_names import aliases

__getattr__ = aliases(
    {"accelerate.pickling": "loader_device process_attribute", "transformers.pickling": "arguments_attribute"}
)
