"""Upload a job's files to a control plane."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from lakeshore.context import RunContext, stamp_of
from lakeshore.errors import LakeshoreError
from lakeshore.keys import join
from lakeshore.worker.full_disk import NoSpace
from lakeshore.worker.running.state import RunState

if TYPE_CHECKING:
    from lakeshore.worker.remote import RemoteFiles


class Uploads:
    """The files that one attempt has uploaded. An unchanged file is not sent again."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._published: dict[str, str] = {}  # the `stamp_of` each uploaded file, by key

    def publish(self, run: RunContext, keys: Iterable[str] | None = None) -> None:
        """Upload the files that the function wrote, or only `keys`, so that other machines can read them."""
        remote = self._state.rules.remote
        if remote is None or self._state.is_forked():
            return
        written = run.written(keys)
        # The job may have deleted the file of an earlier checkpoint.
        chosen = [full for full, path in written.items() if keys is not None or path.exists()]
        stamps = {full: stamp_of(written[full]) if written[full].exists() else "" for full in chosen}
        changed = {full: stamp for full, stamp in stamps.items() if self._published.get(full) != stamp}
        claimed = self._state.claimed
        if changed:
            upload = partial(
                remote.publish, claimed.id, claimed.fence, run.root, changed, self._state.cancel.stopping
            )
            self._state.sink.content.upload(upload, sum(_size_of(written[full]) for full in changed))
        self._published |= changed

    def attach(self, remote: RemoteFiles, path: Path, key: str) -> bool:
        """Store a copy of a file that the job wrote on a host. Return whether this call has stored it."""
        claimed = self._state.claimed
        if self._state.cancel.stopping():
            return False
        try:
            full = join(self._state.envelope.prefix, key, "key")
            if full not in self._published:
                remote.attach(claimed.id, claimed.fence, path, full, self._state.cancel.stopping)
        except NoSpace as exc:
            self._state.note(f"{key} stays on the host, because storing a copy failed: {exc}")
            return False
        except LakeshoreError:  # the job's work is done, and the file is still on the host
            return False
        return full not in self._published


def _size_of(path: Path) -> int:
    """Return the size of a file, or of the files in a directory."""
    with suppress(OSError):  # the upload reports it
        return sum(file.stat().st_size for file in (path, *path.rglob("*")) if file.is_file())
    return 0
