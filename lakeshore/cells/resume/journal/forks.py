"""Keep the calls of a forked process that works through a fixed share of the items.

Its calls may build on each other, so the process has a whole series of its own. It cannot reach the store,
and sends its entries to the cell's process instead.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from lakeshore.cells.resume.journal.aspect import current_ledger, saved_counts
from lakeshore.cells.resume.journal.entries import CallLedger, Earlier, Entry, SeriesId
from lakeshore.cells.resume.journal.series import Series
from lakeshore.cells.resume.obstacles import NotKept


class Request(NamedTuple):
    """A call of a method of the cell's `CallLedger`."""

    method: str
    arguments: tuple[Any, ...]

    def perform(self) -> None:
        """Make the call, in the cell's process."""
        ledger = current_ledger()
        with ledger.working(), contextlib.suppress(NotKept):  # the journal is full
            getattr(ledger, self.method)(*self.arguments)
            ledger.store_if_due()


class Share(NamedTuple):
    """What a process needs for its series."""

    id: SeriesId
    earlier: Earlier


@contextlib.contextmanager
def sharing(name: str, n_processes: int) -> Iterator[list[Share]]:
    """Give a share for each process that works for the cell during the block."""
    ledger = current_ledger()
    first = saved_counts()[name]
    saved_counts()[name] += n_processes
    ids = [SeriesId(name, first + n) for n in range(n_processes)]
    with ledger.working():
        shares = [Share(id, ledger.pop_earlier(id)) for id in ids]
        ledger.observer.add(ids[0])
    try:
        yield shares
    finally:
        with ledger.working():
            ledger.observer.discard(ids[0])


class ForkedLedger(CallLedger):
    """The ledger of one share, in the forked process. It turns whatever must last into requests."""

    def __init__(self, share: Share, send: Callable[[Request], object]) -> None:
        super().__init__(current_ledger().session)
        self._id = share.id
        self._earlier = {share.id: share.earlier}
        self._series: Series | None = None
        self._send = send

    def open(self, name: str, shared: object, *, is_concurrent: bool) -> Series:
        """Begin the series, like `aspect.open_series`."""
        self._series = Series(self, self._id, shared, is_concurrent=is_concurrent)
        return self._series

    def tick(self) -> None:
        """Let the series notice calls that have become slow."""
        if self._series is not None:
            self._series.wake()

    def add(self, series: SeriesId, entry: Entry) -> None:
        """Pass on a finished call."""
        self._send(Request("add", (series, entry)))

    def add_loss(self, series: SeriesId, seconds: float, reason: str | None) -> None:
        """Pass on a call that is not kept."""
        self._send(Request("add_loss", (series, seconds, reason)))

    def note_repeated(self, series: SeriesId, reason: str) -> None:
        """Pass on a note."""
        self._send(Request("note_repeated", (series, reason)))

    def count_answer(self, name: str) -> None:
        """Pass on that a call was answered."""
        self._send(Request("count_answer", (name,)))
