"""Submit the job of a cell."""

from __future__ import annotations

import argparse
import builtins
import functools
import sys
from typing import Any

from lakeshore import settings, wire
from lakeshore.cells import environment
from lakeshore.cells.job import run_cell
from lakeshore.cells.parameters import parameters_of
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.request import Snapshots
from lakeshore.errors import (
    CaptureTooLarge,
    LakeshoreError,
)
from lakeshore.functions.thunk import thunk
from lakeshore.functions.uses import packages_of
from lakeshore.ids import new_id
from lakeshore.notebook.run.hashes import kernel_seed
from lakeshore.notebook.run.inputs import Inputs
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane, Submission, check_tags
from lakeshore.planes.requirements import Requirements
from lakeshore.planes.workers import traceable_id
from lakeshore.queues.batch import Batch
from lakeshore.queues.differences import new_differences
from lakeshore.shipping.upload import LABEL
from lakeshore.text import size
from lakeshore.wire.parcel_records import Kind

_kernel_id = functools.cache(traceable_id)
"""Lets a worker on the same machine notice that this kernel was killed."""


def submit(
    plane: Plane,
    queue: str,
    inputs: Inputs,
    options: argparse.Namespace,
    *,
    tag: str,
    place: dict[str, Any],
    process: str,
) -> str:
    """Submit a cell, and return the id of its job.

    Parameters
    ----------
    place : dict
        Where the cell is in the notebook.
    process : str
        Tells a worker which jobs may share a process.
    """
    parcel = inputs.parcel
    departure = inputs.departure
    departure.check()
    _check_size(parcel)
    if not options.no_resume:
        inputs.cell["snapshots"] = Snapshots(every=settings.snapshot_every())
    store = capabilities(plane).path
    if store is not None:
        inputs.cell["own_files"] = [str(store)]
    id = new_id()
    batch = Batch(plane)
    modules = inputs.cell["identity"]["modules"]
    inputs.cell["resident"] = departure.request(
        inputs.table, inputs.values, modules, options.keep, batch.split
    )
    parts = parcel.packable()
    call = thunk(run_cell, parts, cell=inputs.cell).with_options(
        name=options.name or f"cell-{place['cell']}",
        retries=options.retries,
        timeout=options.timeout,
        log=True,
        transport="pickle",  # so that a worker applies its rules for pickles to the variables
    )
    call = call.with_cfg(
        origin=place,
        process=process,
        kernel=_kernel_id(),
        lazy_content=True,
        holds=[*departure.contents(), *batch.split.parts],
        shown=[
            wire.pack([]),
            wire.pack(parameters_of(inputs.cell, inputs.table.namespace, departure.claims)),
        ],
        params=[],
        logging=None,
    )
    if inputs.shipment is not None:
        call = call.with_cfg(files=inputs.shipment)
    if kernel_seed() is not None:
        call = call.with_cfg(hash_seed=kernel_seed())
    holder = departure.holder()
    if holder is not None:
        call = call.with_cfg(holder=holder)
    with batch:
        envelope = call.__envelope__(id=id, plane=plane, split=batch.split)
        # Listings show the cell instead of the source of `run_cell`.
        envelope.fn = {**envelope.fn, "source": None, "where": f"cell {place['cell']}"}
        envelope.fn["uses"] = packages_of(inputs.used)
        for text in new_differences(plane, queue, [Requirements.of(envelope.fn)]):
            sys.stdout.write(f"lakeshore: {text}\n")
        labels = dict(zip(map(builtins.id, parts), parcel.labels(), strict=True))
        labels[builtins.id(LABEL)] = LABEL
        batch.split.label = lambda part: labels.get(builtins.id(part), "the cell's variables")
        tags = check_tags([tag, *options.tags])
        item = Submission(envelope=envelope.to_bytes(), id=id, priority=options.priority, tags=tags)
        batch.store(item)
        is_file = store is not None  # so the worker may be an automatic one
        if (inputs.private and inputs.shipment is None) or is_file:
            environment.hand_over(id, inputs.private, with_all=is_file)
        try:
            plane.submit_many(queue, [item])
        except LakeshoreError:
            environment.discard(id)
            raise
    return id


def _check_size(parcel: Parcel) -> None:
    limit = settings.payload_limit()
    if limit is None or parcel.size <= limit:
        return
    largest = sorted(parcel.records, key=lambda record: -record.size_bytes)[:3]
    variables = [record for record in largest if Kind.VARIABLE.includes(record.name)]
    named = ", ".join(f"`{record.name}` ({size(record.size_bytes)})" for record in variables)
    raise CaptureTooLarge(
        f"the cell's variables total {size(parcel.size)}, which exceeds the limit of {size(limit)} "
        f"(LAKESHORE_MAX_PAYLOAD). Largest variables: {named}. Load the data from a file in this "
        "cell instead."
    )
