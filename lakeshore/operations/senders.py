"""Tell apart the jobs that several notebooks have submitted under one name."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from lakeshore.base.text import one_line
from lakeshore.errors import UnknownInvocation
from lakeshore.operations.members import Members
from lakeshore.operations.status import changed_rows
from lakeshore.operations.summary import outlined
from lakeshore.planes.contract import Plane
from lakeshore.planes.workers import has_died, is_traceable, local_pid
from lakeshore.wire.origin import Origin

_GENERATED: Final = re.compile(r"cell-\d+(\.\d+)?")


class Sender(NamedTuple):
    """Who submitted a job.

    Attributes
    ----------
    id : str
        The id of the job.
    kernel : str
        The `traceable_id` of the kernel, or ``""`` if the job does not record it.
    submission : str
        The same for all jobs of a sweep, and different for any other job.
    """

    id: str
    origin: Origin
    kernel: str
    submission: str

    @property
    def is_other_kernel(self) -> bool:
        """Whether the kernel is another one that still runs, so that it is not this one before a restart."""
        is_this_kernel = local_pid(self.kernel) == os.getpid()
        return is_traceable(self.kernel) and not is_this_kernel and not has_died(self.kernel)

    @property
    def place(self) -> str:
        """The notebook, for messages."""
        return one_line(self.origin.path or f"a kernel in {self.origin.folder}")

    def is_generated_name(self, name: str) -> bool:
        """Return whether `name` is the one that the job got from the execution count of its cell."""
        return name == f"cell-{self.origin.cell}"


def is_generated(name: str) -> bool:
    """Return whether a name has the form of those that cells get by default, which every notebook repeats."""
    return _GENERATED.fullmatch(name) is not None


def senders_of(plane: Plane, ids: Sequence[str]) -> list[Sender]:
    """Return the senders of the jobs that exist, in the given order."""
    senders = {}
    for id, (_, row) in changed_rows(plane, dict.fromkeys(ids)):
        if row is None:
            continue
        envelope = outlined(row.get("envelope") or b"")
        if envelope is None:
            senders[id] = Sender(id, Origin(), kernel="", submission=id)
            continue
        members = Members.of(envelope)
        kernel = str(envelope.cfg.get("kernel", ""))
        senders[id] = Sender(id, Origin.of(envelope), kernel, id if members is None else members.first)
    return [senders[id] for id in ids if id in senders]


def own_among(senders: Sequence[Sender], notebook: str | None, folder: str | None) -> list[Sender]:
    """Return the jobs of this notebook. If its path is unknown, leave out those of other running kernels."""
    own = [each for each in senders if each.origin.is_from(notebook, folder)]
    return own if notebook else [each for each in own if not each.is_other_kernel]


def check_one_notebook(plane: Plane, name: str, ids: Sequence[str]) -> None:
    """Raise `UnknownInvocation` if `name` is a generated one, and its jobs are from several notebooks."""
    if len(ids) < 2 or not is_generated(name):
        return
    newest: dict[str, str] = {}
    for each in senders_of(plane, ids):
        newest.setdefault(each.place, each.id)
    if len(newest) > 1:
        choices = [f"{id} (from {place})" for place, id in newest.items()]
        raise UnknownInvocation(
            f"{len(newest)} notebooks have a job named {name!r}. Use a job id: {', '.join(choices[:5])}"
        )
