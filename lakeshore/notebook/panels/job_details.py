"""Read what a panel's "Details" show beyond the job's row: its packages, its kernel and its stack."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from typing import Any, Final

from lakeshore import wire
from lakeshore.base.caching import remember
from lakeshore.base.text import one_line
from lakeshore.metrics.stacks import StackReader
from lakeshore.notebook.render.state import PanelState
from lakeshore.operations.mismatch import described_workers
from lakeshore.operations.stack import stack_lines
from lakeshore.operations.summary import listed_envelope, packages_text, run_time
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.workers import Share, share_of
from lakeshore.states import State
from lakeshore.wire.origin import Origin

_MOST_WORKERS: Final = 1000
_LONGEST_NAME: Final = 44
_notebooks: dict[str, str] = {}
"""The notebook of each worker that a panel has asked about, or "" if it has none."""


class JobDetails:
    """The details of one job.

    Attributes
    ----------
    stacks : StackReader
        Takes the values of the job's progress journal.
    """

    def __init__(self, plane: Plane, id: str) -> None:
        self._plane = plane
        self._id = id
        self.stacks = StackReader()

    @cached_property
    def _origin_and_packages(self) -> tuple[Origin, str]:
        envelope: wire.Envelope | None = listed_envelope(self._plane, self._id)
        if envelope is None:
            return Origin(), ""
        return Origin.of(envelope), packages_text(envelope.fn, envelope.cfg.get("record"))

    def restart(self) -> None:
        """Forget the stack of an earlier attempt."""
        self.stacks = StackReader()

    def apply(self, panel: PanelState, row: Mapping[str, Any], now: float) -> list[str]:
        """Update a panel, and return a note if the job depends on the kernel of another notebook."""
        origin, panel.packages = self._origin_and_packages
        seconds = run_time(row, now) if row["state"] == State.RUNNING else None
        panel.stack = []
        if self.stacks.stack is not None and seconds is not None:
            panel.stack = stack_lines(self.stacks.stack, panel.usage, seconds, with_age=False)
        path = self._notebook_of(panel.worker, row["queue"]) if panel.worker else ""
        name = one_line(Origin(path=path).notebook, _LONGEST_NAME)
        panel.place = f"the kernel of {name}" if name else None  # the feed adds the hardware of a cell
        if seconds is None or not path or not origin.path or path == origin.path:
            return []
        return [
            f"this job's worker runs in the kernel of {name}. If that stops, the job returns to the queue"
        ]

    def _notebook_of(self, worker_id: str, queue: str) -> str:
        # The id tells a kernel's worker only in a SQLite file.
        if capabilities(self._plane).path is not None and share_of(worker_id) != Share(None):
            return ""
        if worker_id not in _notebooks:
            workers = {each.worker_id: each.inventory for each in described_workers(self._plane, queue)}
            notebook = getattr(workers.get(worker_id), "notebook", "")
            remember(_notebooks, worker_id, notebook, most=_MOST_WORKERS)
        return _notebooks.get(worker_id, "")
