"""Give a tensor that was computed in another process a ``grad_fn``, so that `backward` cannot just stop."""

from __future__ import annotations

import contextlib
import functools
import sys
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from lakeshore.base.patching import Assigned

_guard: ContextVar[BackwardGuard | None] = ContextVar("lakeshore_graph_guard", default=None)


class BackwardGuard:
    """Calls `action`, unless it is None, when `backward` reaches one of the `nodes` that were made for it."""

    def __init__(self) -> None:
        self.action: Callable[[], object] | None = None
        self.nodes: weakref.WeakSet[Any] = weakref.WeakSet()

    def loading(self) -> contextlib.AbstractContextManager[None]:
        """Guard the tensors that are loaded or updated in the block."""
        return Assigned(_guard, self)

    def trigger(self) -> None:
        """Call the action."""
        if self.action is not None:
            self.action()


def is_guarding() -> bool:
    """Return whether this is within `BackwardGuard.loading`."""
    return _guard.get() is not None


def attach(tensor: Any, step: str) -> Any:
    """Make a tensor that requires no gradient the result of a lost operation named `step`, and return it."""
    torch = sys.modules["torch"]
    with torch.enable_grad():
        return _function(step).apply(torch.empty(0, requires_grad=True, device="cpu"), [tensor])


def is_lost(node: object) -> bool:
    """Return whether `attach` has made a node."""
    return getattr(getattr(node, "_forward_cls", None), "forward", None) is _forward


def _forward(node: Any, _: object, held: list[Any]) -> Any:
    node.guard = _guard.get()
    if node.guard is not None:
        node.guard.nodes.add(node)
    return held[0]


def _backward(node: Any, *gradients: object) -> None:
    if node.guard is not None:
        node.guard.trigger()
    raise RuntimeError(
        "this tensor was restored or computed in another process, and lacks its autograd graph. "
        "Compute the tensor and call backward() in the same cell."
    )


@functools.cache
def _function(step: str) -> Any:
    methods = {"forward": staticmethod(_forward), "backward": staticmethod(_backward)}
    base = sys.modules["torch"].autograd.Function
    function: Any = type(base)("LostGraph", (base,), methods)
    if hasattr(function, "_backward_cls"):
        function._backward_cls.__name__ = step  # the repr of the tensor shows it
    return function
