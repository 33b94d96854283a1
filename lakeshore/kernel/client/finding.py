"""Find the kernel that the argument of a command names, and its kernelspec."""

from __future__ import annotations

import os
from pathlib import Path

from lakeshore.kernel.client.identity import Notebook
from lakeshore.kernel.client.records import KernelRecord, all_records
from lakeshore.kernel.client.specs import Spec, installed


def kernels_of(ref: str) -> list[KernelRecord]:
    """Return the kernel with an id, or those of a notebook."""
    records = all_records()
    notebook = Notebook.read(os.path.realpath(Path(ref).expanduser()))
    found = [each for each in records if ref in (each.id, each.job) or notebook.owns(each)]
    for record in filter(notebook.owns, found):  # it may have been renamed while it was closed
        record.notebook = notebook.path
    return found or [each for each in records if each.notebook == notebook.path]


def spec_of(record: KernelRecord) -> Spec:
    """Return the kernelspec of a kernel, with the default options if it is not installed."""
    return next(
        (each for each in installed() if (each.name, each.host) == (record.spec, record.host)),
        Spec(record.spec, record.host),
    )


def only_one(found: list[KernelRecord], ref: str) -> KernelRecord:
    """Return the result of `kernels_of`, or raise `ValueError` unless it is one kernel."""
    if not found:
        raise ValueError(
            f"no kernel has the id or the notebook {ref!r}. `lakeshore kernel list` shows the kernels."
        )
    if len(found) > 1:
        ids = ", ".join(each.id for each in found)
        raise ValueError(f"{ref!r} has several kernels. Pass one of their ids: {ids}.")
    return found[0]
