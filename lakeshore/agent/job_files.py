"""The routes through which a notebook reads what jobs wrote on this host.

They reach whatever the user's account can read, as any job that the same caller submits does.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
import stat
from pathlib import Path
from typing import Any, Final

from lakeshore.agent.layout import Layout
from lakeshore.base.file_version import FileVersion
from lakeshore.job_files import kept
from lakeshore.job_files.journal import FOLDER, Journal
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes import host_files
from lakeshore.planes.host_files import BATCH_BYTES, Piece, Range
from lakeshore.planes.http import HttpDispatch
from lakeshore.planes.store_names import store_of
from lakeshore.server.context import PRODUCERS, Call, ServerContext
from lakeshore.server.fields import Fields, data, flag, invocation_id, nested, number, several, whole
from lakeshore.server.openapi import ApiRoute
from lakeshore.shipping.own_folders.loading import own_files
from lakeshore.shipping.written_files import changed_since

_MOST_ITEMS: Final = 1_000_000
_RANGE: Final = Fields(path=data(), start=whole("", 0, 2**63 - 1), n_bytes=whole("", 0, BATCH_BYTES))
_READ: Final = Fields(ranges=several(nested(_RANGE), maximum=_MOST_ITEMS))
_CHANGED: Final = Fields(folder=data(), since=number())
_OWN: Final = Fields(id=invocation_id(), load=flag())


def job_file_routes(context: ServerContext, layout: Layout) -> list[ApiRoute]:
    """Return the routes of `lakeshore.planes.host_files`."""
    home = layout.folder("worker-home")

    async def read(call: Call) -> dict[str, Any]:
        """Return pieces of files."""
        return await _read(call, Journal(str(home / FOLDER), 0.0))

    async def free(call: Call) -> dict[str, Any]:
        """Delete the versions of files that deleted jobs have kept."""
        of_workers = HttpDispatch(f"unix://{layout.socket}", token="", namespace=call.ns)
        with contextlib.closing(of_workers):
            store = store_of(of_workers)
        await asyncio.to_thread(kept.free, store, lambda job: call.plane.get(job) is None, home=home)
        return {}

    return [
        context.route(host_files.FREE, free, PRODUCERS, answers={}),
        context.route(host_files.READ, read, PRODUCERS, body=_READ, answers={}, payload=True),
        context.route(host_files.CHANGED, _changed, PRODUCERS, body=_CHANGED, answers={}),
        context.route(host_files.OWN, _own, PRODUCERS, body=_OWN, answers={}),
    ]


async def _read(call: Call, journal: Journal) -> dict[str, Any]:
    ranges = []
    for each in call.body["ranges"]:
        job, slash, rest = os.fsdecode(each["path"]).partition("/")  # see `Range`
        path = journal.kept(job, slash + rest) if job else slash + rest
        ranges.append(Range(path, each["start"], each["n_bytes"]))
    total = sum(each.n_bytes for each in ranges)
    if total > BATCH_BYTES:
        raise ValueError(f"expected at most {BATCH_BYTES:,} bytes per request, got {total:,}. Ask for less")
    return {"pieces": await asyncio.to_thread(list, map(_piece, ranges))}


def _piece(wanted: Range) -> Piece | None:
    with contextlib.suppress(OSError):
        if Path(wanted.path).is_file():  # opening a pipe would block
            with Path(wanted.path).open("rb") as file:
                file.seek(wanted.start)
                content = file.read(wanted.n_bytes)
                found = os.fstat(file.fileno())
            return Piece(content, *FileVersion.of(found).portable, bool(found.st_mode & stat.S_IXUSR))
    return None


async def _changed(call: Call) -> dict[str, Any]:
    """Return the files in a directory that were modified since a time."""
    folder = Path(os.fsdecode(call.body["folder"]))
    return {"files": await asyncio.to_thread(changed_since, folder, call.body["since"])}


async def _own(call: Call) -> dict[str, Any]:
    """Compare the directory of a sweep with the files of one job, or load those."""
    stored = StoredFacts(call.plane, call.body["id"])
    await asyncio.to_thread(stored.read, until_ending=True)
    files = await asyncio.to_thread(own_files, stored, load=call.body["load"])
    return {"files": json.dumps(dataclasses.asdict(files))}  # JSON also takes names that are not Unicode
