"""Stored pickles refer to this module."""

from lakeshore.integrations.stored_names import aliases

__getattr__ = aliases({"torch.modules": "AbsentDevices device_ids hook_id"})
