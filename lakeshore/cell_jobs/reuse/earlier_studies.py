"""Finds the study tasks that an earlier release stored under keys based on joblib's hash.

That hash did not cover everything that user code depends on, nor the mask of an array. So only tasks that
consist of installed code and plain data are reused, and all other tasks run again.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from types import FunctionType, ModuleType
from typing import Any

from joblib.hashing import NumpyHasher  # type: ignore[import-untyped]

from lakeshore.analysis.modules import is_fixed_module
from lakeshore.errors import NotSupported
from lakeshore.functions.reference import by_reference
from lakeshore.operations.find import rows_of
from lakeshore.operations.ownership import own_jobs
from lakeshore.planes.contract import JobRow
from lakeshore.queues.sync import SyncQueue
from lakeshore.states import State


class EarlierStudy:
    """Looks up the jobs that an earlier release submitted for a study, during one call of `Parallel`.

    Parameters
    ----------
    large_bytes : int or None
        joblib's ``max_nbytes``. Arguments of at least this size were hashed separately.
    """

    def __init__(self, queue: SyncQueue, study: str, large_bytes: int | None) -> None:
        self._queue = queue
        self._large_bytes = large_bytes or sys.maxsize
        self._key = re.compile(re.escape(study) + r"/([0-9a-f]{32})/(\d+)(?:/\w+)?")
        self._jobs: dict[str, dict[tuple[str, int], JobRow]] = {}  # keyed by function name
        self._large_digests: dict[int, str] = {}  # keyed by the `id` of a value
        self._large_values: list[Any] = []  # holding them prevents the reuse of their ids
        self._equal: Counter[str] = Counter()

    def find(self, name: str, calls: list[tuple[Any, ...]]) -> JobRow | None:
        """Return the row of the job that ran or will run these calls, or None.

        Each call is a tuple of the function, scikit-learn's configuration, `args` and `kwargs`.
        """
        if name not in self._jobs:
            self._jobs[name] = self._listed(name)
        if not self._jobs[name]:
            return None
        try:
            for *_, args, kwargs in calls:
                for value in (*args, *kwargs.values()):
                    self._hash_if_large(value)
            digest = _Hasher(self._large_digests).hash(calls)
        except Exception:  # noqa: BLE001 - `_Incomplete`, or whatever a user's object raises
            return None
        self._equal[digest] += 1
        return self._jobs[name].get((digest, self._equal[digest]))

    def _hash_if_large(self, value: Any) -> None:
        if id(value) not in self._large_digests and _size_of(value) >= self._large_bytes:
            self._large_digests[id(value)] = _Hasher({}).hash(value)
            self._large_values.append(value)

    def _listed(self, name: str) -> dict[tuple[str, int], JobRow]:
        jobs = {}
        plane = self._queue.plane
        try:
            for row in rows_of(plane, self._queue.name, name=name, limit=sys.maxsize, **own_jobs(plane)):
                key = self._key.fullmatch(row["key"] or "")
                if key and row["state"] not in (State.FAILED, State.CANCELLED):
                    digest, number = key.groups()
                    jobs[digest, int(number)] = row
        except NotSupported:  # a server of the first release, which had no studies
            return {}
        return jobs


def _size_of(value: Any) -> int:
    """Return the size in bytes of an array, a table or a sparse matrix, or 0 for anything else."""
    if callable(getattr(value, "memory_usage", None)):
        if value.ndim == 2:
            return int(value.memory_usage(index=False).sum())
        return int(value.nbytes)
    size = getattr(value, "nbytes", None) or getattr(getattr(value, "data", None), "nbytes", 0)
    return size if isinstance(size, int) else 0


class _Incomplete(Exception):
    """The earlier hash does not cover all of a task."""


class _Hasher(NumpyHasher):  # type: ignore[misc]
    """Computes the earlier hash, and raises `_Incomplete` for values that it does not fully cover."""

    def __init__(self, known: dict[int, str]) -> None:
        super().__init__()
        self._known = known

    def save(self, value: Any) -> None:
        """Add a value to the hash. The pickler calls this for each nested object."""
        if id(value) in self._known:
            value = self._known[id(value)]
        elif isinstance(value, ModuleType) or not self._is_covered(value):
            raise _Incomplete
        super().save(value)

    def _is_covered(self, value: Any) -> bool:
        if isinstance(value, self.np.ndarray):
            return type(value) is self.np.ndarray
        if isinstance(value, FunctionType) and by_reference(value) is None:
            return False
        homes = {type(value).__module__}
        if callable(value):
            homes.add(getattr(value, "__module__", None) or "builtins")
        return all(name in sys.modules and is_fixed_module(name) for name in homes)
