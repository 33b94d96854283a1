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

from lakeshore.base.file_version import Versions, modified_at, version_of_file
from lakeshore.cells.opened import writers
from lakeshore.cells.opened.finalizers import disarm
from lakeshore.cells.opened.sources import is_in_job
from lakeshore.cells.pickling import passes
from lakeshore.cells.resume import live
from lakeshore.cells.resume.files.paths import shown
from lakeshore.cells.resume.obstacles import CannotResume
from lakeshore.shipping.moved_paths import moved

_START: Final = pickle.STRING + b"'files'\n" + pickle.POP + pickle.BINBYTES
_LENGTH_BYTES: Final = 4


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


def versions_of(objects: Iterable[Any]) -> Versions:
    """Return the present versions of the files of the writers among some objects."""
    found = {path for _, files in writers.among(objects) for path in files}
    return {path: version_of_file(path) for path in found}


def changed(versions: Mapping[str, Any]) -> list[str]:
    """Return the files that are no longer as their writers have left them."""
    accepted = (passes.current() or passes.Pass()).accepted
    move = moved.get()
    found = []
    for path, saved in versions.items():
        own = path if move is None else move.to_host(path)
        # In a new context, the look is observed, so that a kernel on a host asks for the user's file.
        now = version_of_file(own) if move is None else contextvars.Context().run(version_of_file, own)
        is_unsent = move is not None and now is None
        if not is_unsent and now not in (
            saved,
            accepted.get(path, accepted.get(os.path.realpath(own), saved)),
        ):
            found.append(own)
    return found


def check(versions: Mapping[str, Any]) -> None:
    """Raise `CannotResume` if a writer would put its old state into a file that has changed."""
    files = changed(versions)
    if files:
        raise CannotResume(f"it would write its old state to {shown(files)}, which has changed since")


def adopt(objects: Iterable[Any], written: Written, *, is_input: bool) -> None:
    """Decide whether the writers that a pickle has built will complete their files.

    They do only if they replace their originals: as a job's results do in the notebook, and as a save does in
    the process that continues from it.
    """
    is_spare = not live.is_resuming.get() and (written.is_save or is_input or is_in_job())
    if is_spare or live.is_trial.get():
        disarm(obj for obj, _ in writers.among(objects))
    elif written.versions:
        (passes.current() or passes.Pass()).revived += [obj for obj, _ in writers.among(objects)]


def abandon(objects: Iterable[Any], since: float) -> list[str]:
    """Disarm the writers whose files a killed job has changed after a Unix time. Return the notes."""
    notes = []
    for obj, files in writers.among(objects):
        if newer := [path for path in files if version_of_file(path) and modified_at(Path(path), 0) > since]:
            disarm([obj])
            notes.append(
                f"the job has changed {shown(newer)}, so the notebook's {type(obj).__name__} is outdated. "
                "Open the file again, and do not close or use the old object"
            )
    return notes
