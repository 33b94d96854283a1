"""The routes through which a notebook reads what jobs wrote on this host, and checks what they used.

They reach whatever the user's account can read, as any job that the same caller submits does.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import fnmatch
import json
import os
import stat
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from lakeshore.base.file_version import FileVersion
from lakeshore.cell_jobs.reuse.stale_files import LocalFiles
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes import host_files
from lakeshore.planes.contract import Plane
from lakeshore.planes.host_files import BATCH_BYTES, MISSING, Piece, Range
from lakeshore.server.context import PRODUCERS, Call, ServerContext
from lakeshore.server.fields import Fields, data, flag, invocation_id, nested, number, several, text, whole
from lakeshore.server.openapi import ApiRoute
from lakeshore.shipping.own_folders.loading import own_files
from lakeshore.shipping.written_files import changed_since
from lakeshore.tracking import stamps
from lakeshore.tracking.stamps import FileUse

_MOST_ITEMS: Final = 1_000_000
_RANGE: Final = Fields(path=data(), start=whole("", 0, 2**63 - 1), n_bytes=whole("", 0, BATCH_BYTES))
_READ: Final = Fields(ranges=several(nested(_RANGE), maximum=_MOST_ITEMS))
_CHANGED: Final = Fields(folder=data(), since=number())
_OWN: Final = Fields(id=invocation_id(), load=flag())
_CHECK: Final = Fields(id=invocation_id(), copies=several(text(), maximum=_MOST_ITEMS))


def job_file_routes(context: ServerContext) -> list[ApiRoute]:
    """Return the routes of `lakeshore.planes.host_files`."""
    return [
        context.route(host_files.READ, _read, PRODUCERS, body=_READ, answers={}, payload=True),
        context.route(host_files.CHANGED, _changed, PRODUCERS, body=_CHANGED, answers={}),
        context.route(host_files.CHECK, _check, PRODUCERS, body=_CHECK, answers={}, payload=True),
        context.route(host_files.OWN, _own, PRODUCERS, body=_OWN, answers={}),
    ]


async def _read(call: Call) -> dict[str, Any]:
    """Return pieces of files."""
    ranges = [
        Range(os.fsdecode(each["path"]), each["start"], each["n_bytes"]) for each in call.body["ranges"]
    ]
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


async def _check(call: Call) -> dict[str, Any]:
    """Return the paths that are no longer as a job used them."""
    findings = _findings(call.plane, call.body["id"], call.body["copies"])
    return {"findings": await asyncio.to_thread(list, findings)}


def _findings(plane: Plane, id: str, copies: list[str]) -> Iterator[tuple[bytes, str]]:
    stored = StoredFacts.of(plane, id)
    files = _FilesWithCopies(stored.folder or os.sep, copies, stored.uses)
    for path, use in stored.uses.items():
        if not path or use.kind in ("unverified", "ambiguous", "unused"):  # these need no check
            continue
        finding = files.check(path, use)
        if finding != "same":
            yield os.fsencode(path), finding


class _FilesWithCopies:
    """The files of this host as a new job would find them. Its copies are only in place while it runs."""

    def __init__(self, folder: str, copies: Iterable[str], uses: Mapping[str, FileUse]) -> None:
        self._files = LocalFiles()
        self._files.expect(uses)
        self._entries = defaultdict[str, set[str]](set)
        for name in copies:
            path = Path(os.path.normpath(Path(folder, name)))
            if name.endswith("/"):
                self._entries.setdefault(str(path), set())
            while path.name and path.name not in self._entries[str(path.parent)]:
                self._entries[str(path.parent)].add(path.name)
                path = path.parent

    def check(self, path: str, use: FileUse) -> str:
        if use.kind == "pattern":
            return _compare_names(self._matches_of(path), use)
        if use.stamp is not None and use.stamp.is_folder and path in self._entries:
            return _compare_names(self._names_in(path), use)
        finding = self._files.check(path, use)
        if finding != "same" and not os.path.exists(path):  # noqa: PTH110 - it raises no error
            return MISSING
        if finding == "differs" and use.kind == "tree" and path.rstrip(os.sep) in self._entries:
            return "unknown"  # removing the copies has changed the times of its directories
        return finding

    def _names_in(self, folder: str) -> set[str]:
        names = {name for name in self._entries[folder] if not stamps.is_clutter(name)}
        with contextlib.suppress(OSError):
            names.update(stamps.names_in(folder))
        return names

    def _matches_of(self, pattern: str) -> set[str]:
        matches = set(stamps.matches_of(pattern))
        above, last = os.path.split(pattern)
        for folder, names in self._entries.items():
            if Path(folder).match(above):
                found = fnmatch.filter(names, last)
                matches.update(str(Path(folder, name)) for name in found if not stamps.is_clutter(name))
        return matches


def _compare_names(names: set[str], use: FileUse) -> str:
    return "same" if stamps.stamp_of_names(list(names)) == use.stamp else "differs"
