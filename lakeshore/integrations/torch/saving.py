"""PyTorch in the saves of a durable kernel."""

import sys
from typing import Any

from lakeshore.kernel.saving.features import GRADIENT_MODES, SINGLETONS, GradientMode
from lakeshore.kernel.undo.features import GUARDS, Revoke


def _guard(objects: list[Any]) -> list[Revoke]:
    """Hook the nodes that accumulate gradients. Such a node lives only as long as a graph leads to it."""
    torch = sys.modules["torch"]
    tensors = (obj for obj in objects if issubclass(type(obj), torch.Tensor))
    with_data = (each for each in tensors if not torch.nn.parameter.is_lazy(each))
    leaves = (each for each in with_data if each.is_leaf and each.requires_grad)
    with torch.enable_grad():
        results = [leaf.view_as(leaf) if leaf.layout is torch.strided else leaf.clone() for leaf in leaves]
    return [result.grad_fn.next_functions[0][0].register_prehook(_refuse).remove for result in results]


def _refuse(gradients: object) -> None:
    raise RuntimeError(
        "this autograd graph leads to a tensor that an undo has replaced, so the restored tensor would get "
        "no gradient. Repeat the forward pass."
    )


_MODE = GradientMode(
    read=lambda: sys.modules["torch"].is_grad_enabled(),
    write=lambda is_enabled: sys.modules["torch"].set_grad_enabled(is_enabled),
)
GRADIENT_MODES.add("torch", _MODE)
GUARDS.add("torch", _guard)
SINGLETONS.add("torch:dtype", value=True)
SINGLETONS.add("torch:device", value=True)
