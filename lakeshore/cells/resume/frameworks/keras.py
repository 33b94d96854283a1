"""Stored pickles refer to this module."""

from lakeshore.base.integrations.stored_names import aliases

__getattr__ = aliases(__name__)
