"""The size and the data of tensors."""

import math
from typing import Any

from lakeshore.analysis.parts import CONTENTS, SAMPLE_ITEMS, Contents
from lakeshore.base.integrations.registry import package_of


def _is_plain(tensor: Any) -> bool:
    return package_of(type(tensor).__module__) == "torch"  # others would run their `__torch_function__`


def _size_bytes(tensor: Any) -> float:
    return int(tensor.nbytes) if _is_plain(tensor) and tensor.is_cpu else math.inf


def _sample(tensor: Any) -> object:
    if not _is_plain(tensor):
        return None
    gradient = tensor.grad if tensor.is_leaf else None
    versions = [
        0 if each is None or each.is_inference() else 1 + each._version for each in (tensor, gradient)
    ]
    items = []
    # Changes through `.data` leave the version as it is. Reading from a GPU would wait for its work.
    if tensor.is_cpu and tensor.is_contiguous():
        items = tensor.detach().view(-1)[:: 16 * tensor.numel() // SAMPLE_ITEMS + 1].tolist()
    return repr((tensor.data_ptr(), tensor.requires_grad, versions, items))


def _address(tensor: Any) -> int:
    return int(tensor.untyped_storage().data_ptr()) if _is_plain(tensor) else 0


CONTENTS.add("torch:Tensor", Contents(_size_bytes, sample=_sample, address=_address))
CONTENTS.add("torch:Generator", Contents(sample=lambda generator: bytes(generator.get_state().tolist())))
