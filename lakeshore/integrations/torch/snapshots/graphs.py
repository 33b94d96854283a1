"""Keep a resumed cell from computing partial gradients, since no snapshot has the graphs of autograd."""

from __future__ import annotations

import contextlib
import functools
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from lakeshore.analysis.modules import loaded_class
from lakeshore.base.integrations.facts import Needs
from lakeshore.base.patching import Patches
from lakeshore.cells import arrays
from lakeshore.cells.resume.aspects import Aspect, Session
from lakeshore.cells.resume.features import intercept
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.process.user_code import ignoring_errors
from lakeshore.integrations.torch import lost_graphs

_RECENT_NODES: Final = 8
"""A graph is still growing if at most this many nodes were created since. Older ones are leftovers."""
_EXAMINED_NODES: Final = 1000
_EXAMINED_GRAPHS: Final = 100
_NEEDS: Final = Needs(
    "notice if `autograd.grad` needs a graph from before the snapshot",
    ["torch.autograd:_engine_run_backward"],
)
_REASON: Final = "it computes gradients through a tensor from before the snapshot, whose graph was not saved"


class Graphs(Aspect):
    """Avoids saving in the middle of a graph, and starts the cell again if it needs one that was lost."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._guard = lost_graphs.BackwardGuard()
        self._loading = contextlib.ExitStack()
        self._patches = Patches()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Disarm the restored tensors afterwards, since later cells may get them."""
        try:
            yield
        finally:
            self._loading.close()
            self._patches.restore()
            self._guard.action = None

    def check(self, objects: Sequence[Any]) -> None:
        """Refuse a tensor whose graph is probably about to be used, or whose loss would go unnoticed."""
        base: Any = loaded_class("torch", "Tensor")
        if base is None:
            return
        for obj in objects:
            if not issubclass(type(obj), base) or obj.grad_fn is None:
                continue
            # Refusing outer iterations would prevent all snapshots of a cell that merely omits `no_grad`.
            is_in_progress = self.session.depth != 1 and _is_recent(obj.grad_fn)
            # The pickles of sparse tensors and of subclasses load as leaves.
            if (is_in_progress or not arrays.is_tensor(obj)) and _is_alive(obj.grad_fn):
                raise Obstacle(
                    "a tensor has an autograd graph that is waiting for `backward()`, which cannot be saved. "
                    "If you do not need its gradients, compute it under `torch.no_grad()`"
                )

    def prepare(self, facts: None) -> None:
        """Guard the tensors that are about to be loaded."""
        self._guard.action = functools.partial(self.session.start_again, _REASON)
        self._loading.enter_context(self._guard.loading())

    def restore(self, objects: None) -> None:
        """Also guard against ``autograd.grad``, which skips the nodes that do not lead to its inputs."""
        self._loading.close()
        if self._guard.nodes:
            intercept(self._patches, sys.modules["torch.autograd"], "_engine_run_backward", self._backward)
            if problem := _NEEDS.problem("torch"):
                self.session.note(problem)

    def _backward(self, original: Callable[..., Any], outputs: Any, *args: Any, **kwargs: Any) -> Any:
        # The arguments are the gradients, `retain_graph`, `create_graph` and the inputs.
        inputs = args[3] if len(args) > 3 else ()
        if inputs and self._guard.nodes:
            needed = set(_nodes_below(_nodes_of(outputs))).difference(_nodes_of(inputs))
            if not needed.isdisjoint(self._guard.nodes):
                self._guard.trigger()
        return original(outputs, *args, **kwargs)


def has_graph(objects: Iterable[Any]) -> bool:
    """Return whether one of the objects is a tensor through which `backward` could still run."""
    base: Any = loaded_class("torch", "Tensor")
    if base is None:
        return False
    nodes = _nodes_of(obj for obj in objects if issubclass(type(obj), base))
    tops = (node for node in nodes if node is not None and not lost_graphs.is_lost(node))
    return any(_is_alive(top, if_nothing_saved=True) for top in islice(tops, _EXAMINED_GRAPHS))


def _nodes_of(tensors: Iterable[Any]) -> list[Any]:
    return [getattr(tensor, "grad_fn", None) for tensor in tensors]


def _nodes_below(nodes: Iterable[Any]) -> Iterator[Any]:
    """Yield these nodes and all that they depend on, nearest first."""
    waiting = deque(nodes)
    seen = set()
    while waiting:
        node = waiting.popleft()
        if node is not None and node not in seen:
            seen.add(node)
            yield node
            waiting.extend(following for following, _ in node.next_functions)


def _is_recent(node: Any) -> bool:
    with ignoring_errors():  # older versions lack these
        return bool(sys.modules["torch"].autograd._get_sequence_nr() - node._sequence_nr() <= _RECENT_NODES)
    return False


def _is_alive(top: Any, *, if_nothing_saved: bool = False) -> bool:
    """Return whether `backward` has freed none of the tensors that a graph has saved."""
    has_saved = False
    with ignoring_errors():
        for node in islice(_nodes_below([top]), _EXAMINED_NODES):
            # Unlike ``_saved_self``, this does not make activation checkpointing compute anything again.
            saved = [getattr(node, name) for name in dir(node) if name.startswith("_raw_saved_")]
            singles = [each for each in saved if type(each) is not tuple]
            if singles and all(each.data is None for each in singles):
                return False
            has_saved |= bool(singles)
        return has_saved or if_nothing_saved
    return False
