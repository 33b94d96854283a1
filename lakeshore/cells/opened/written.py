"""Record the files of the `writers` in a pickle, which is only loaded if none of them has changed.

The record precedes the pickle as a value that is pushed and popped, so that any release can load both.
"""

from __future__ import annotations

import contextvars
import json
import os
import pickle
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from lakeshore.base.file_version import PortableVersion, modified_at
from lakeshore.cells.opened import writers
from lakeshore.cells.opened.sources import is_in_job
from lakeshore.cells.pickling import passes
from lakeshore.cells.resume import live
from lakeshore.cells.resume.files.paths import shown
from lakeshore.cells.resume.obstacles import CannotResume
from lakeshore.functions.finalizers import disarm
from lakeshore.shipping.moved_paths import moved
from lakeshore.tracking.stamps import Stamp, open_files, stamp_of

_START: Final = pickle.STRING + b"'files'\n" + pickle.POP + pickle.BINBYTES
_LENGTH_BYTES: Final = 4
_HASHED_BYTES: Final = 1 << 20

Versions = dict[str, str | None]
"""For each path, the size and time of its file, and after a ``#`` any digest. None if there is no file."""


class Written(NamedTuple):
    """The files of a pickle's writers. If it `is_save`, the originals remain in use after the pickling."""

    versions: Versions
    is_save: bool

    def encoded(self) -> bytes:
        """Return the bytes that precede the pickle."""
        data = json.dumps(self, sort_keys=True).encode()
        return _START + len(data).to_bytes(_LENGTH_BYTES, "little") + data + pickle.POP


def written_in(data: Any) -> Written:
    """Return the record of a pickle. It is empty if there is no writer, or an earlier release has made it."""
    start = len(_START) + _LENGTH_BYTES
    if bytes(data[: len(_START)]) != _START:
        return Written({}, is_save=False)
    length = int.from_bytes(data[len(_START) : start], "little")
    return Written(*json.loads(bytes(data[start : start + length])))


def versions_at(paths: Iterable[str], hashed_bytes: int = _HASHED_BYTES) -> Versions:
    """Return the present versions of some files."""
    stamps: dict[str, Stamp | None] = dict.fromkeys(paths)
    files = list(filter(os.path.isfile, stamps))
    in_use = open_files() if files else {}
    stamps |= {path: stamp_of(path, hashed_bytes=hashed_bytes, in_use=in_use) for path in files}
    return {
        path: each
        and f"{PortableVersion(each.size_bytes, each.modified_ns or 0)}#{(each.digest or b'').hex()}"
        for path, each in stamps.items()
    }


def versions_of(objects: Iterable[Any]) -> Versions:
    """Return the present versions of the files of the writers among some objects."""
    return versions_at(path for _, files in writers.among(objects) for path in files)


def _is_same(now: str | None, before: str | None) -> bool:
    """Compare two versions. Another copy of a writer may have stored the same content again."""
    if now is None or before is None:
        return now is before
    return not set(now.split("#")).isdisjoint(filter(None, before.split("#")))


def changed(versions: Mapping[str, str | None]) -> list[str]:
    """Return the files that are no longer as their writers have left them."""
    accepted = (passes.current() or passes.Pass()).accepted
    move = moved.get()
    own = {path: path if move is None else move.to_host(path) for path in versions}
    # In a new context, the looks are observed, so that a kernel on a host asks for the user's files.
    context = contextvars.Context() if move else contextvars.copy_context()
    present = context.run(versions_at, own.values())
    found = []
    for path, saved in versions.items():
        now = present[own[path]]
        other = accepted.get(path, accepted.get(os.path.realpath(own[path]), saved))
        is_unsent = move is not None and now is None
        if not (is_unsent or _is_same(now, saved) or _is_same(now, other)):
            found.append(own[path])
    return found


def check(versions: Mapping[str, Any]) -> None:
    """Raise `CannotResume` if a writer would put its old state into a file that has changed."""
    if versions and (files := changed(versions)):
        names = shown(set(map(os.path.realpath, files)))  # a writer may know a file under several paths
        raise CannotResume(f"it would write its old state to {names}, which has changed since")


def adopt(objects: Iterable[Any], written: Written, *, is_input: bool) -> None:
    """Decide whether the writers that a pickle has built will complete their files.

    They do only if they replace their originals: as a job's results do in the notebook, and as a save does in
    the process that continues from it.
    """
    is_spare = not live.is_resuming.get() and (written.is_save or is_input or is_in_job())
    if is_spare or live.is_trial.get():
        disarm(obj for obj, _ in writers.among(objects))
    elif written.versions or live.is_resuming.get():
        (passes.current() or passes.Pass()).revived += [obj for obj, _ in writers.among(objects)]


def abandon(objects: Iterable[Any], since: float) -> list[str]:
    """Disarm the writers whose files a killed job has changed after a Unix time. Return the notes."""
    notes = []
    for obj, files in writers.among(objects):
        if newer := [path for path in filter(os.path.isfile, files) if modified_at(Path(path), 0) > since]:
            disarm([obj])
            notes.append(
                f"the job has changed {shown(newer)}, so the notebook's {type(obj).__name__} is outdated. "
                "Open the file again, and do not close or use the old object"
            )
    return notes
