"""Pickle the `SummaryWriter` of tensorboardX like that of PyTorch, in `lakeshore.integrations.torch.clients`.

It differs in two ways: ``flush`` does not wait for the queued events, and a new event file overwrites one
from the same second. Stored pickles refer to `new_suffix` by name.
"""

from __future__ import annotations

import time
from typing import Any, Final

from lakeshore.cells.clients.kinds import CLIENTS, Client, as_unused
from lakeshore.cells.pickling.reductions import Call, Reduction

_MARK: Final = ".reopened-"


def new_suffix(suffix: str) -> str:
    """Return the end of a file name that no earlier event file has."""
    return f"{suffix.partition(_MARK)[0]}{_MARK}{time.time_ns()}"


def _reduce(writer: Any, _: object) -> Reduction:
    for file_writer in (writer.all_writers or {}).values():
        events: Any = getattr(file_writer, "event_writer", None)
        thread = getattr(events, "_worker", None)
        if thread is not None and thread.is_alive():
            thread.stop()  # it first writes the queue
            events._closed = True
            events.reopen()
    writer.flush()
    suffix = Call(new_suffix, (writer._filename_suffix.partition(_MARK)[0],))
    return as_unused(writer, file_writer=None, all_writers=None, _comet_logger=None, _filename_suffix=suffix)


def _end_file(writer: Any) -> None:
    writer.close()
    writer._filename_suffix = new_suffix(writer._filename_suffix)


CLIENTS.add("tensorboardX.writer:SummaryWriter", Client(_reduce, settle=_end_file))
