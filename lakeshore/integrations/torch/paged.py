"""Allocate the state of a paged optimizer of bitsandbytes again, such as that of ``PagedAdamW8bit``.

That state consists of CPU tensors in CUDA's managed memory: see ``get_paged`` in bitsandbytes/functional.py.
The optimizer passes each tensor with ``is_paged`` to CUDA, which ends the process if the memory is ordinary.
"""

from __future__ import annotations

import contextlib
import importlib
from typing import Any


def allocate_again(tensor: Any) -> None:
    """Move a rebuilt tensor into managed memory if it came from there.

    A machine without a GPU has no such memory. The tensor then keeps its values and its ``page_deviceid``, so
    it is paged again when it returns to a GPU.
    """
    if {"is_paged", "page_deviceid"} <= vars(tensor).keys():
        tensor.is_paged = False
        with contextlib.suppress(Exception):  # the error of a build without CUDA depends on its version
            import torch

            device = torch.device("cuda", tensor.page_deviceid % max(1, torch.cuda.device_count()))
            functional = importlib.import_module("bitsandbytes.functional")
            paged = functional.get_paged(*tensor.shape, dtype=tensor.dtype, device=device)
            tensor.data = paged.copy_(tensor)
            vars(tensor).update(vars(paged))
