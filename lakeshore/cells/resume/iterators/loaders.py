"""Stored pickles refer to this module."""

from lakeshore.integrations.stored_names import aliases

__getattr__ = aliases(
    {"torch.snapshots.loaders": "_Epoch _History _Saved _blank _fill_without_workers _postpone"}
)
