"""Claims by workers that accept only some of the jobs in their queue. See `planes.workers.Share`.

A job's origin is stored in its envelope. Only the claims of such workers read it, once per job, so submits
and other workers are not slowed down. A job that is skipped keeps its position in the queue.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, cast

from lakeshore import wire
from lakeshore.base.caching import remember
from lakeshore.errors import UnpackError
from lakeshore.planes.schedules import NOTICE
from lakeshore.planes.sqlite.connection import Connection
from lakeshore.planes.store import limits
from lakeshore.planes.store.choice import offered
from lakeshore.planes.store.engine import Row, Transaction
from lakeshore.planes.workers import Share
from lakeshore.wire.envelope import stored_envelope
from lakeshore.wire.origin import is_submitted_cell

_END_BYTES: Final = 256 * 1024
"""How much of the end of a large envelope is searched for its options before the whole envelope is read."""
_HEAD_ROWS: Final = 200
_MOST_KNOWN: Final = 500_000


class _Origin(NamedTuple):
    """The environment of the kernel that submitted a job, and whether a cell is waiting for the job."""

    environment: str | None = None
    is_run_cell: bool = False


_UNKNOWN: Final = _Origin()


class Selector:
    """Finds the rows that a worker accepts, and caches the origins of the jobs that it has read.

    Attributes
    ----------
    share_of : callable
        Returns the `Share.environment` of the workers that accept the jobs from an environment.
    """

    def __init__(self) -> None:
        self.share_of: Callable[[str], str | None] = str
        self._known: dict[int, _Origin] = {}  # row numbers are never reused

    def takes(self, tx: Transaction, share: Share, seq: int) -> bool:
        """Return whether a worker accepts the job in this row."""
        return self._takes(tx, share, seq, has_cell_tag=tx.rows("has_cell_tag", {"seq": seq})[0].has_cell_tag)

    def takes_first(self, tx: Transaction, share: Share, params: dict[str, Any], n: int) -> bool:
        """Return whether a worker accepts all of the first `n` ready rows, so it can claim a batch."""
        rows = tx.rows("offered_oldest", {**params, "n": n, "skipped": 0})
        return all(self._takes(tx, share, row.seq, has_cell_tag=row.has_cell_tag) for row in rows)

    def first(
        self, tx: Transaction, share: Share, statements: tuple[str, ...], params: dict[str, Any]
    ) -> int | None:
        """Find each statement's first accepted row, and return the one with the highest priority."""
        heads = [next(self._taken(tx, share, statement, params), None) for statement in statements]
        best = max(filter(None, heads), key=lambda head: head.priority, default=None)
        return None if best is None else best.seq

    def _taken(self, tx: Transaction, share: Share, statement: str, params: dict[str, Any]) -> Iterator[Row]:
        for row in offered(tx, statement, params):
            if self._takes(tx, share, row.seq, has_cell_tag=row.has_cell_tag):
                yield row

    def _takes(self, tx: Transaction, share: Share, seq: int, *, has_cell_tag: bool) -> bool:
        if share.environment is None:
            return not (has_cell_tag and self._origin(tx, seq).is_run_cell)
        environment = self._origin(tx, seq).environment
        return environment is not None and self.share_of(environment) == share.environment

    def ready_environments(self, tx: Transaction, params: dict[str, Any]) -> list[str]:
        """Return the environment of each job near the head of a queue that its limits allow to start."""
        head = {**params, "n": _HEAD_ROWS, "skipped": 0}
        lapsed = [row.seq for row in tx.rows("offered_lapsed", head)]
        ready = [
            row.seq for statement in ("offered_due", "offered_oldest") for row in tx.rows(statement, head)
        ]
        seqs = limits.startable(tx, params, lapsed, ready)
        return [environment for seq in seqs if (environment := self._origin(tx, seq).environment)]

    def _origin(self, tx: Transaction, seq: int) -> _Origin:
        origin = self._known.get(seq)
        if origin is None:
            origin = remember(self._known, seq, self._read(tx, seq), most=_MOST_KNOWN)
        return origin

    def _read(self, tx: Transaction, seq: int) -> _Origin:
        end = cast(Connection, tx).envelope_end(seq, _END_BYTES)
        options = _options_at(end) if len(end) == _END_BYTES else None
        if options is None:
            data = end if len(end) < _END_BYTES else tx.rows("state_and_envelope", {"seq": seq})[0].envelope
            envelope = stored_envelope(data)
            if envelope is None:  # a plain payload
                return _UNKNOWN
            if envelope.fn.get("kind") == NOTICE and (needed := tx.rows("first_needed", {"seq": seq})):
                return _Origin(self._origin(tx, needed[0].seq).environment)
            options = dict(envelope.cfg)
        match options.get("origin"):
            case {"environment": str(environment)}:
                return _Origin(environment, "process" in options and not is_submitted_cell(options))
        return _UNKNOWN


def _options_at(end: bytes) -> dict[str, Any] | None:
    """Parse the options from the end of an envelope, whose last fields are ``cfg`` and ``parent``."""
    start = end.rfind(wire.pack("cfg"))
    with contextlib.suppress(UnpackError):
        match wire.unpack(b"\x82" + end[start:]) if start >= 0 else None:  # a map of two items
            case {"cfg": dict(options), "parent": _}:
                return options
    return None
