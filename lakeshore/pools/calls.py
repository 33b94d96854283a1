"""Turns an executor or joblib call into a job whose arguments are passed as a process pool would."""

from __future__ import annotations

import contextlib
import functools
import operator
import os
import sys
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any

from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.locks import Lock
from lakeshore.cells.settings import environment
from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.source import label_of
from lakeshore.functions.thunk import Thunk
from lakeshore.planes.contract import Plane
from lakeshore.planes.place import machine_id, working_folder
from lakeshore.pools import mapped
from lakeshore.wire import Envelope

_lock = Lock()
_jobs: set[object] = set()
_undo = contextlib.ExitStack()
"""The limits apply to the whole process, so they are removed only when the last of `_jobs` finishes."""


class PooledCall(Thunk):
    """A call that `lakeshore.functions.pooled` runs, in the caller's directory if on the same machine.

    `pool` uniquely identifies the executor or backend that submits the call.
    """

    __slots__ = ("_pool",)

    def __init__(self, pool: str, *call: Any, **options: Any) -> None:
        super().__init__(*call, **options)
        self._pool = pool
        self._any_arguments = True

    @property
    def pool(self) -> str:
        """What identifies the executor or the backend."""
        return self._pool

    def __envelope__(
        self, *, plane: Plane | None = None, shared: dict[Any, Any] | None = None, **others: Any
    ) -> Envelope:
        """Return the envelope to submit."""
        envelope = super().__envelope__(plane=plane, shared=shared, **others)
        known = {} if shared is None else shared  # describe the caller only once per submit
        if self._pool not in known:
            is_trusted = plane is not None and plane.trusted
            is_elsewhere = envelope.cfg.get("origin", {}).get("machine", "") is None
            caller = None if is_elsewhere else {"pool": self._pool}
            known[self._pool] = (
                {"loads_pickles": is_trusted, "caller": caller},
                {"folder": working_folder(), "machine": machine_id()},
            )
        pool, origin = known[self._pool]
        return replace(envelope, fn={**envelope.fn, "pooled": pool}, cfg={"origin": origin, **envelope.cfg})


class _WithMaps(functools.partial[Any]):
    """A call that contains memory maps. It unpickles as a plain `functools.partial`."""

    pickler_class = mapped.MappingPickler

    def __reduce__(self) -> tuple[Any, ...]:
        return operator.getitem, ((functools.partial(self.func, *self.args, **self.keywords),), 0)


def pooled(call: Thunk, pool: str, *, is_plain_function: bool = False, is_simple: bool = False) -> Thunk:
    """Prepare a call for a pool.

    Parameters
    ----------
    is_plain_function : bool
        Whether the function is known to contain no memory map.
    is_simple : bool
        Whether the arguments are known to contain only scalars, and no list more than once.
    """
    if type(call) is not Thunk:  # a subclass, such as a notebook job, has its own rules
        return call
    fn, args, kwargs, options = call.fn, call.args, call.kwargs, call.options
    values = (*args, *kwargs.values())
    if options.transport == "ref":
        return PooledCall(pool, fn, args, kwargs, options)
    is_simple = is_simple or ATOMS.issuperset(map(type, values))
    if (not is_plain_function and mapped.has_mapped(fn)) or (not is_simple and mapped.has_mapped(values)):
        whole = _WithMaps(fn.fn if isinstance(fn, BodyWrapper) else fn, *args, **kwargs)
        return PooledCall(pool, whole, options=options.updated(name=options.name or label_of(fn)))
    return PooledCall(pool, fn, args, kwargs, options)


@contextlib.contextmanager
def limited(threads: int, variables: Iterable[str]) -> Iterator[None]:
    """Limit the threads of loaded libraries, and set the environment `variables` for those loaded later."""
    job = object()
    try:
        with _lock:
            _jobs.add(job)
            _undo.callback(environment.apply, {name: os.environ.get(name) for name in variables})
            environment.apply(dict.fromkeys(variables, str(threads)))
            try:
                from threadpoolctl import threadpool_limits  # type: ignore[import-untyped]
            except ImportError:
                note = "inner_max_num_threads needs threadpoolctl to limit libraries that are already loaded"
                print(f"lakeshore: {note}. Install threadpoolctl on this worker.", file=sys.stderr)  # noqa: T201 - output for the user
            else:
                _undo.enter_context(threadpool_limits(threads))
        yield
    finally:
        with _lock:
            _jobs.discard(job)
            if not _jobs:
                _undo.close()
