"""``%lakeshore kernel restore``: choose the variables with which the kernel's next process starts."""

from __future__ import annotations

import re
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Final

from lakeshore.base.text import plural, size, timestamp
from lakeshore.kernel.client import identity
from lakeshore.kernel.client.attendant import Attendant
from lakeshore.kernel.client.commands import find
from lakeshore.kernel.client.finding import spec_of
from lakeshore.kernel.client.front_end import Waiting
from lakeshore.kernel.client.identity import Notebook
from lakeshore.kernel.client.line import Line, errand
from lakeshore.kernel.client.records import KernelRecord
from lakeshore.kernel.client.sites import Site, site_of
from lakeshore.kernel.host.visits import Survey
from lakeshore.kernel.moving.hint import latest_other
from lakeshore.kernel.moving.transfer import Transfer, endpoint_of
from lakeshore.kernel.options import INCOMING, KEPT_PREFIX
from lakeshore.kernel.saving.pythons import mismatch
from lakeshore.kernel.undo.command import command_in

_BUSY: Final = "other cells are still running. Wait for them or interrupt them, and try again."
_POLL_SECONDS: Final = 0.2


@dataclass
class Restoration:
    """One such command. If it `has_copied` a save, its cell must go on to the kernel, which loads that."""

    line: Line
    cell: Waiting
    is_forced: bool
    has_copied: bool = False

    async def run(self, ref: str | None, switch_to: Callable[[KernelRecord], Awaitable[None]]) -> str:
        """Restore what the argument names, and return a sentence about it."""
        own = self.line.record
        if self.line.front.first_cell() is not self.cell:
            raise ValueError(_BUSY)
        kept = re.fullmatch(rf"{KEPT_PREFIX}(\d+)", ref or "")
        other = own if ref is None or kept else find(ref)
        if other.id == own.id:
            return await self._from_own(int(kept[1]) if kept else None)
        if (other.spec, other.host) != (own.spec, own.host):
            return await self._from_other(other)
        if identity.is_open(other):
            raise ValueError(f"kernel {other.id} is in use. Shut it down in its notebook, and try again.")
        await switch_to(other)
        return f"this notebook now uses kernel {other.id}"

    async def _from_own(self, saved_at: int | None) -> str:
        own = self.line.record
        survey = (await errand(self.line.front, self.line.site.surveys, own.id))[0]
        is_restart_pending = own.generation > survey.generation and survey.saved_at is not None
        if survey.n_cells and not is_restart_pending:
            raise ValueError(_BUSY)
        has_earlier = survey.has_earlier or is_restart_pending
        if saved_at is None and not (has_earlier or survey.kept_times):
            if own.notebook and (other := latest_other(Notebook.read(own.notebook), own)):
                return await self._from_other(other)
            raise ValueError(
                "this kernel has no variables from before a restart. Pass the id of another kernel from "
                "`%lakeshore kernel list`, or the number of a cell from `%lakeshore kernel history`."
            )
        if saved_at is not None and saved_at not in survey.kept_times:
            names = ", ".join(f"{KEPT_PREFIX}{each}" for each in survey.kept_times) or "none"
            raise ValueError(f"this kernel has no save {KEPT_PREFIX}{saved_at}. Its kept saves are: {names}.")
        choices = [saved_at]
        if saved_at is None:
            choices = [None, *survey.kept_times] if has_earlier else [*survey.kept_times]
        saved_at = await errand(self.line.front, self._first_loadable, choices, is_restart_pending)
        if saved_at is None:
            self.line.order("restore")
            return "the next cell gets the earlier variables. To undo this, run the command again"
        self.line.order("restore", saved_at)
        return (
            f"the next cell gets the variables that were saved at {timestamp(saved_at)}. To undo this, run "
            "`%lakeshore kernel restore`"
        )

    def _first_loadable(self, choices: list[int | None], is_restart_pending: bool) -> int | None:
        """Choose among the times of kept saves. None stands for the variables from before a restart."""
        running = self.line.site.python_version()
        ((present, earlier, kept),) = self.line.site.visit("pythons", self.line.record.id)
        pythons = {None: present if is_restart_pending else earlier, **dict(kept)}
        for choice in choices:
            if pythons.get(choice) in (None, running):
                return choice
        saved = pythons[choices[0]]
        raise ValueError(
            f"nothing has changed, because those variables {mismatch(saved, running)}. Run `%lakeshore "
            f"kernel stop`, open the notebook with a kernel of Python {saved}, and run this command there."
        )

    async def _from_other(self, other: KernelRecord) -> str:
        if command_in(self.cell.request.content["code"]) is None:
            raise ValueError("put `%lakeshore kernel restore` into a cell of its own.")
        transfers: list[Transfer] = []
        await Attendant(self.line).attend(self.cell, lambda show: transfers.append(self._copy(other, show)))
        if self.cell.is_complete:
            return "the transfer was stopped. To continue it, run the command again"
        self.line.order("restore", INCOMING)
        self.has_copied = True
        (transfer,) = transfers
        return (
            f"copied the variables of kernel {other.id}, which keeps them too ({size(transfer.total_bytes)}, "
            f"of which {size(transfer.sent_bytes)} had to be sent). They replace those of this kernel, which "
            "`%lakeshore kernel restore` brings back until the next restart or transfer"
        )

    def _copy(self, other: KernelRecord, show: Callable[[str], None]) -> Transfer:
        own_site = self.line.site
        python = own_site.python_version()
        with site_of(spec_of(other)) as site:
            theirs = self._when_saved(site, other, show)
            ours = self._when_saved(own_site, self.line.record, show)
            if ours.n_cells:
                raise ValueError(_BUSY)
            losses = "".join(f"\n  {each}" for each in _losses(theirs, ours))
            if losses and not self.is_forced:
                raise ValueError(
                    f"nothing has changed, because the variables would lack:{losses}\nTo go on anyway, run "
                    f"`%lakeshore kernel restore {other.id} --force`."
                )
            with endpoint_of(site, other) as source, endpoint_of(own_site, self.line.record) as target:
                transfer = Transfer(source, target, python, self.cell.number - 1, show)
                transfer.run()
        return transfer

    def _when_saved(self, site: Site, record: KernelRecord, show: Callable[[str], None]) -> Survey:
        """Return the state of a kernel, once it has finished the save that follows its last cell."""
        while True:
            (survey,) = site.surveys(record.id)
            if self.is_forced or survey.n_cells or not (survey.is_running and survey.n_unsaved):
                return survey
            show(f"waiting until kernel {record.id} is saved. To skip this, interrupt it and add --force.")
            time.sleep(_POLL_SECONDS)


def _losses(theirs: Survey, ours: Survey) -> Iterator[str]:
    if theirs.n_cells:
        yield f"the results of {theirs.n_cells} unfinished {plural(theirs.n_cells, 'cell')} of that kernel"
    if theirs.n_unsaved:
        yield f"the effects of {theirs.n_unsaved} unsaved {plural(theirs.n_unsaved, 'cell')} of that kernel"
    for name, why in ours.missing.items() if ours.is_running else ():
        yield f"{name} of this kernel, which cannot be brought back: {why}"
