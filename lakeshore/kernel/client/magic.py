"""``%lakeshore kernel``, for a plain kernel and for the relay."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Iterator
from itertools import groupby

from lakeshore.kernel.client import commands
from lakeshore.kernel.client.records import KernelRecord
from lakeshore.kernel.client.transcript import Json, text_of
from lakeshore.notebook.tables import Table
from lakeshore.operations.connect import HELP


def printed(text: str) -> Json:
    """Return the output of a cell that prints a line."""
    return {"output_type": "stream", "name": "stdout", "text": f"{text}\n"}


def _displayed(table: Table) -> Json:
    data = {"text/plain": repr(table), "text/html": table._repr_html_()}
    return {"output_type": "display_data", "data": data, "metadata": {}}


def outputs_of(options: argparse.Namespace, own: KernelRecord | None) -> Iterator[Json]:
    """Run a command, and yield its streams and displays. `own` is the notebook's own kernel."""
    action = options.action
    if action == "add":
        chosen = {name: value for name, value in vars(options).items() if name in (*HELP, "env", "saves")}
        yield printed(f"lakeshore: {commands.added_text(commands.add(name=options.name, **chosen))}")
    elif action in (None, "list"):
        rows = commands.summaries()
        yield _displayed(Table((row.cells() for row in rows), commands.COLUMNS, empty=commands.NO_KERNELS))
        yield printed(commands.footer(rows))
    elif action == "history" and own is not None:
        yield _displayed(
            Table(commands.history_of(own), commands.HISTORY_COLUMNS, empty="nothing is saved yet")
        )
        yield printed("To get the variables as they were after cell N, run `%lakeshore kernel restore N`.")
    elif action == "remove":
        yield printed(f"lakeshore: {commands.remove(options.target, force=options.force)}")
    elif action == "stop":
        yield printed(f"lakeshore: {commands.stop(_chosen(options, own))}")
    elif action == "keep":
        yield printed(f"lakeshore: {commands.ALWAYS_KEPT}")
    elif action == "export":
        yield printed(
            f"lakeshore: wrote {os.path.relpath(commands.export(_chosen(options, own), options.to))}"
        )
    elif action == "output":
        yield from _stored_outputs(_chosen(options, own), options.last)
    else:
        raise ValueError(f'{action} needs a durable kernel. Change the kernel to "Python (lakeshore)" first.')


def _chosen(options: argparse.Namespace, own: KernelRecord | None) -> KernelRecord:
    if options.kernel is not None:
        return commands.find(options.kernel)
    if own is None:
        raise ValueError("this notebook has no durable kernel. Pass an id from `%lakeshore kernel list`.")
    return own


def _stored_outputs(record: KernelRecord, last: int | None) -> Iterator[Json]:
    runs = commands.runs_of(record, last)
    if not runs:
        yield printed("lakeshore: the kernel has no stored output")
    for run in runs:
        yield printed(commands.heading_of(run))
        for stream, outputs in groupby(run.outputs, _stream_of):
            if stream is None:
                for each in outputs:
                    yield {"output_type": "display_data", "data": each["data"], "metadata": each["metadata"]}
                continue
            texts = list(map(text_of, outputs))
            if stream == "stdout" or _is_visible("".join(texts)):  # front ends highlight even a blank stderr
                yield from ({"output_type": "stream", "name": stream, "text": text} for text in texts)


def _stream_of(output: Json) -> str | None:
    return None if "data" in output else output.get("name", "stderr")


def _is_visible(text: str) -> bool:
    """Return whether text leaves anything to see. A progress bar may have been overwritten with spaces."""
    for line in text.split("\n"):
        shown = ""
        for part in line.split("\r"):
            shown = part + shown[len(part) :]
        if shown.strip():
            return True
    return False


def run_in_shell(options: argparse.Namespace) -> None:
    """Run a command in this IPython shell."""
    from IPython.display import publish_display_data

    if "lakeshore.kernel.process.kernel" in sys.modules:
        if options.action == "undo":
            raise ValueError("put `%lakeshore undo` into a cell of its own.")
        raise ValueError(
            "put %lakeshore kernel into a cell of its own. It then runs on your own machine, even while the "
            "kernel is busy."
        )
    for output in outputs_of(options, None):
        if "data" in output:
            publish_display_data(output["data"], output["metadata"])
        else:
            getattr(sys, output["name"]).write(output["text"])
