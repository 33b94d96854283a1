"""Load a job's function, its arguments, and the stored values that it asks for."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, Protocol

from lakeshore import wire
from lakeshore.base.caching import remember
from lakeshore.base.patching import Assigned
from lakeshore.errors import PickleRefused, UnknownInvocation, UnpackError
from lakeshore.functions import transport
from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.reference import from_registry
from lakeshore.wire.codecs import CONTENT_MARK
from lakeshore.wire.content import LazyOpener, Opener
from lakeshore.wire.paths import are_arguments
from lakeshore.worker.options import Rules
from lakeshore.worker.running.state import RunState

if TYPE_CHECKING:
    from lakeshore.shipping.git_trees.mount import Mount
    from lakeshore.shipping.moved_values import MoveBack, MoveCall

KNOWN: Final = 1000
"""The maximum number of by-reference functions that a worker caches."""
_NO_ARGS: Final = wire.pack([])
_NO_KWARGS: Final = wire.pack({})


class Call(Protocol):
    """A call that needs more of its submitter than a pickle, and so has its process to itself."""

    def load(
        self, fn: Mapping[str, Any], mount: Mount | None, *, may_move: bool
    ) -> tuple[Callable[..., Any], list[Any], dict[str, Any]]:
        """Prepare the process, and return the function and its arguments. May raise `OutdatedProcess`."""

    def moved(self, relocate: MoveCall, parts: list[Any], /) -> MoveBack:
        """Give the call the paths of the host."""

    def running(self) -> AbstractContextManager[None]:
        """Return the context in which the function runs."""

    def modules(self) -> list[ModuleType]:
        """Return the modules whose objects end with the job."""

    def close(self) -> None:
        """Undo `load`."""


def function(
    fn: Mapping[str, Any], rules: Rules, mount: Mount | None, opener: Callable[[str], memoryview] | None
) -> Callable[..., Any]:
    """Return the function that an envelope refers to, if the worker's rules allow it.

    On a trusted plane, a reference is checked only once. The function is then cached for as long as its
    module has the same function under that name.
    """
    module, name, src_hash = fn.get("module"), fn.get("qualname"), fn.get("src_hash")
    plain = rules.trusted and not rules.registry and mount is None and fn.get("kind") == "ref"
    if not (plain and isinstance(module, str) and isinstance(name, str) and isinstance(src_hash, str)):
        return _checked(fn, rules, mount, opener)
    key = (module, name, src_hash)
    known = rules.known.get(key)
    if known is not None:
        home, body = known
        found = home.__dict__.get(name)
        if sys.modules.get(module) is home and body is (
            found.fn if isinstance(found, BodyWrapper) else found
        ):
            return body
    body = _checked(fn, rules)
    if module in sys.modules:
        remember(rules.known, key, (sys.modules[module], body), most=KNOWN)
    return body


def _checked(
    fn: Mapping[str, Any],
    rules: Rules,
    mount: Mount | None = None,
    opener: Callable[[str], memoryview] | None = None,
) -> Callable[..., Any]:
    return transport.resolve(
        fn,
        registry=rules.registry,
        allow_pickled=rules.allow_pickled,
        runtime_policy=rules.runtime_policy,
        trusted=rules.trusted,
        allow_modules=rules.allow_modules,
        mount=mount,
        opener=opener,
    )


def takes_parcel(envelope: wire.Envelope, rules: Rules) -> bool:
    """Return whether a call is loaded from its parcel, which a worker with its own function ignores."""
    fn = envelope.fn
    if "parcel" not in fn or not rules.allow_pickled:
        return False
    return not rules.registry or "bound" in fn or from_registry(rules.registry, fn) is None


def for_pool(fn: Callable[..., Any], pool: Mapping[str, Any], rules: Rules) -> Callable[..., Any]:
    """Wrap the function of an `Executor` or joblib job."""
    from lakeshore.functions import pooled  # only such jobs need it

    may_pickle = rules.trusted and rules.allow_pickled and pool.get("loads_pickles") is True
    return pooled.Pooled(fn, may_pickle=may_pickle)


def arguments(envelope: wire.Envelope, opener: Opener | None) -> tuple[list[Any], dict[str, Any]]:
    """Return the positional arguments and the keyword arguments of a job."""
    if envelope.args == _NO_ARGS and envelope.kwargs == _NO_KWARGS:
        return [], {}
    if opener is not None and envelope.cfg.get("lazy_content"):
        opener = LazyOpener(opener)
    with Assigned(are_arguments, True):
        args = wire.unpack(envelope.args, opener)
        kwargs = {} if envelope.kwargs == _NO_KWARGS else wire.unpack(envelope.kwargs, opener)
    if not isinstance(args, list) or not isinstance(kwargs, dict):
        raise UnpackError(
            "the job's arguments are invalid: expected args to be a list and kwargs to be a dict. Submit "
            "the job with `q.submit`"
        )
    return args, kwargs


def result_of(state: RunState, id: str) -> Any:
    """Return the result of another job, for a `result_of` in this job's arguments."""
    from lakeshore.queues.stream import STREAMED  # it would delay the start of every child process

    def read(pieces: Iterable[bytes]) -> Any:
        rest = iter(pieces)
        packed = next(rest)
        if CONTENT_MARK in packed:
            deque(rest, maxlen=0)  # finish reading this reply before asking the worker for content
        value = wire.unpack(packed, state.open) if packed else None
        if type(value) is str and value == STREAMED:
            deque(rest, maxlen=0)
            raise UnpackError(
                f"result_of() cannot return the result of job {id}, because that job ran a generator "
                "function through an Executor. Such a job stores each yielded value separately and has "
                "no single result. Make the function return a list instead."
            )
        if type(value) is wire.LargeResult:
            value = wire.unpack_apart(value.sizes, rest)
        return unpickled(state, value, f"result_of: the result of {id}")

    try:
        return state.sink.result_of(id, read)
    except UnknownInvocation:
        raise UnknownInvocation(
            f"result_of() cannot return the result of job {id}, because that job was pruned, or is "
            "another member's private job. Replace that job, or have its owner share it. Then submit the "
            "dependent job again."
        ) from None


def unpickled(state: RunState, value: Any, what: str) -> Any:
    """Return a stored value with its pickled parts loaded, if this worker may load pickles."""
    parts = value.values() if type(value) is dict else (value,)
    if not any(type(part) is wire.Pickled for part in parts):
        return value
    if not state.rules.allow_pickled:
        state.refused = PickleRefused(
            f"{what} is pickled, and this worker does not load pickles. Start the worker with --allow-pickled"
        )
        raise state.refused
    from lakeshore.functions.results import own_names  # few jobs load a pickle

    with Assigned(own_names, state.names):
        if type(value) is wire.Pickled:
            return value.load(copy=False)
        return {key: part.load() if type(part) is wire.Pickled else part for key, part in value.items()}
