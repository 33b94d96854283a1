"""Stored pickles refer to this module."""

from lakeshore.integrations.stored_names import aliases

__getattr__ = aliases({"torch.snapshots.modes": "Saved _Autocast _Autograd _Inference"})
