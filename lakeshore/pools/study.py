"""Runs a task of a study on the worker, and records what `lakeshore.cell_jobs.reuse.studies` checks later."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from lakeshore.cell_jobs.reuse.studies import Instructions, TaskRecord, this_process, variables_named
from lakeshore.context import active_context, current
from lakeshore.shipping.job_imports import importing
from lakeshore.tracking import accesses
from lakeshore.tracking.reads import Reads
from lakeshore.tracking.stamps import FileUse


@contextlib.contextmanager
def recording(given: Instructions) -> Iterator[TaskRecord]:
    """Run a task with the modules that its digest covers. The record is complete after the block."""
    uses: dict[str, FileUse] = {}
    reads = Reads(uses.update, accesses.named_in(map(os.fsdecode, given["files"])))
    job = current().invocation_id

    def note(access: accesses.Access, path: str) -> None:
        context = active_context()  # other threads in this process belong to the caller or to other jobs
        if context is not None and context.invocation_id == job:
            reads.note(access, path)

    has_variables = variables_named(given["variables"]) == given["variables"]
    record = TaskRecord(folder=given["folder"], has_variables=has_variables, read=[])
    with contextlib.ExitStack() as stack:
        if given["modules"] and given["process"] != this_process():  # the caller already has its modules
            stack.enter_context(importing([], given["modules"]))
        stack.enter_context(accesses.watching(note))
        yield record
    uses |= reads.rest()
    record["read"] = [
        [os.fsencode(path), use.to_stored()] for path, use in uses.items() if use.kind == "read"
    ]
