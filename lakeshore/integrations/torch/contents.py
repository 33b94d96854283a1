"""The size of tensors."""

import math
from typing import Any

from lakeshore.analysis.parts import CONTENTS, Contents
from lakeshore.integrations.registry import package_of


def _size_bytes(tensor: Any) -> float:
    is_plain = package_of(type(tensor).__module__) == "torch"  # others would run their `__torch_function__`
    return int(tensor.nbytes) if is_plain and tensor.is_cpu else math.inf


CONTENTS.add("torch:Tensor", Contents(_size_bytes))
