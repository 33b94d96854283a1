"""Stored pickles refer to this module."""

from lakeshore.integrations.stored_names import aliases

__getattr__ = aliases({"tqdm.resume": "_blank_bar _fill_bar", "rich.resume": "_continue_track"})
