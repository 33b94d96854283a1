"""Get the present versions of a running job's files from its worker. See `lakeshore.planes.live_requests`."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import posixpath
import secrets
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any, Final, cast

from lakeshore.base.text import some
from lakeshore.errors import DispatchError, WaitTimeout
from lakeshore.planes import live_requests
from lakeshore.planes.base import capabilities, existing_row
from lakeshore.planes.blobs import read_parts
from lakeshore.planes.contract import JobRow
from lakeshore.planes.files import JOBS, job_key
from lakeshore.planes.live_requests import Answer, LiveFile
from lakeshore.planes.remote import RemotePlane
from lakeshore.planes.workers import absence
from lakeshore.shipping.hidden import is_hidden
from lakeshore.shipping.returned import Origin, Returned, state_of
from lakeshore.shipping.written_files import is_returnable
from lakeshore.states import TERMINAL, State

_NOTICE_SECONDS: Final = 6.0
"""How long a worker may take to notice a request. It looks twice a second."""
_SILENCE_SECONDS: Final = 12 * live_requests.WORKING_SECONDS
_LOOK_SECONDS: Final = 1.0
_CLEAN_UP_SECONDS: Final = 2.0
_NO_ANSWER: Final = "is running, but its worker does not answer. The worker may have stopped"


class OutOfReach(Exception):
    """A job's files cannot be fetched at present. The message is a phrase that follows the job's id."""


def ask_worker(plane: RemotePlane, row: JobRow, patterns: list[str]) -> Answer | None:
    """Have the files that match any pattern uploaded. Return None if the job has finished meanwhile.

    Raises
    ------
    OutOfReach
        If the job is queued or another member's, or its worker does not answer.
    """
    _check_running(row, row["fence"])
    refused = {pattern: why for pattern in patterns if (why := _why_refused(pattern))}
    wanted = [pattern for pattern in patterns if pattern not in refused]
    if not wanted:
        return Answer([], refused)
    if not cast(Any, plane)._may_change(row.get("owner")):
        raise OutOfReach(f"belongs to {row.get('owner')}, and only its owner can fetch files before it ends")
    answer = _Question(plane, row).ask(wanted)
    if answer is None or (answer.problems and existing_row(plane, row["id"], "fetch")["state"] in TERMINAL):
        return None
    files = [file for file in answer.files if is_returnable(file.name) and not _why_refused(file.name)]
    return answer._replace(files=files, problems=refused | answer.problems)


def _why_refused(pattern: str) -> str | None:
    name = posixpath.normpath(pattern)
    if name.startswith("/") or name.partition("/")[0] in ("..", "^"):
        return "it is outside the job's directory. Write a path relative to that directory"
    return "hidden files never leave the worker" if is_hidden(name) else None


def _check_running(row: JobRow, fence: int) -> None:
    if row["state"] == State.QUEUED:
        raise OutOfReach("is queued, so no worker has its files")
    if row["fence"] != fence:
        raise OutOfReach("has just started again")
    if absence(row, time.time()):
        raise OutOfReach("has lost its worker, which has died or is not responding")


class _Question:
    """One request to the worker of a job."""

    def __init__(self, plane: RemotePlane, row: JobRow) -> None:
        self._plane = plane
        self._id = row["id"]
        self._fence = row["fence"]
        self._tag = f"{live_requests.TAG_PREFIX}{secrets.token_hex(8)}"
        self._cursor = 0
        self._is_tagged = False

    def ask(self, patterns: list[str]) -> Answer | None:
        live_requests.post(self._plane, self._tag, live_requests.WANTED, patterns)
        answer = None
        try:
            self._is_tagged = True
            capabilities(self._plane).tag(self._id, add=[self._tag])
            answer = self._wait()
        finally:
            hasty = self._plane.with_timeout(_CLEAN_UP_SECONDS)
            with contextlib.suppress(DispatchError):  # a tag that stays does no harm
                self._remove_tag(hasty)
                if answer is None:
                    live_requests.post(hasty, self._tag, live_requests.ABANDONED)
        return answer

    def _remove_tag(self, plane: RemotePlane) -> None:
        if self._is_tagged:
            capabilities(plane).tag(self._id, remove=[self._tag])
            self._is_tagged = False

    def _wait(self) -> Answer | None:
        deadline = time.monotonic() + _NOTICE_SECONDS
        while time.monotonic() < deadline:
            for message in self._messages():
                if live_requests.ANSWER in message:
                    return Answer.from_data(message[live_requests.ANSWER])
                self._remove_tag(self._plane)  # now, in case this process is killed during a long upload
                deadline = time.monotonic() + _SILENCE_SECONDS
            row = existing_row(self._plane, self._id, "fetch")
            if row["state"] in TERMINAL:
                return None
            _check_running(row, self._fence)
        raise OutOfReach(_NO_ANSWER)

    def _messages(self) -> Iterator[dict[str, Any]]:
        topic = live_requests.topic_of(self._tag)
        with contextlib.suppress(WaitTimeout):
            for seq, frame in self._plane.journal_read(topic, since=self._cursor, timeout=_LOOK_SECONDS):
                self._cursor = seq
                yield json.loads(bytes(frame))


def download(
    plane: RemotePlane, id: str, file: LiveFile, target: Path, before_replacing: Callable[[], object] = bool
) -> None:
    """Put an uploaded version at a path. This raises `OSError` if the path must stay as it is."""
    state = state_of(target)
    target.parent.mkdir(parents=True, exist_ok=True)
    draft = target.with_name(f".lakeshore-fetching-{secrets.token_hex(4)}")
    try:
        with draft.open("x+b") as content:
            plane.get_file(JOBS, job_key(id, file.key), content)
            content.seek(0)
            if hashlib.file_digest(content, "sha256").hexdigest() != file.digest:
                raise OSError("another command has just asked for the same file. Try again")
            if state_of(target) != state:
                raise OSError("the local file has changed during the download")
            before_replacing()
            is_extended = _extend(target, content)
        # An equal time and size tell a later fetch that the job has not changed the file since.
        os.utime(target if is_extended else draft, ns=(file.modified_ns, file.modified_ns))
        if not is_extended:
            draft.replace(target)
    finally:
        draft.unlink(missing_ok=True)


def _extend(target: Path, content: IO[bytes]) -> bool:
    """Append to TensorBoard's earlier copy of a log, since it keeps that open. Return False for any other."""
    if (
        "tfevents" not in target.name
        or target.is_symlink()
        or not target.is_file()
        or target.stat().st_nlink > 1
    ):
        return False
    content.seek(0)
    with target.open("r+b") as earlier:
        if any(content.read(len(part)) != part for part in read_parts(earlier, None)):
            return False
        shutil.copyfileobj(content, earlier)
    return True


def note_live(returned: Returned, name: str, plane: RemotePlane, id: str) -> None:
    """Record that a local file is a version of a running job, so that any later version may replace it.

    The record names no real job. Deleting this copy therefore discards none of the job's later versions.
    `Returned.discarded` knows this form.
    """
    before = returned.results.get(name)
    # The versions that had arrived before this one must not arrive again.
    finished_at = before.origin.finished_at if before is not None and before.origin.url == plane.url else 0.0
    returned.note(name, Origin(plane.url, f"{id} (running)", finished_at, ""))


def growing_text(files: list[LiveFile]) -> str | None:
    """Return the note about the logs among some files, or None if there are none."""
    names = [file.name for file in files if file.is_growing]
    return (
        f"the job is still writing to {some(names)}, so the last entry may be incomplete" if names else None
    )
