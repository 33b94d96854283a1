"""Upload a job's files to a control plane."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from lakeshore.context import RunContext, stamp_of
from lakeshore.errors import ClaimLost, DispatchError, KeyContractError, LakeshoreError
from lakeshore.keys import join, strings
from lakeshore.worker.running.outputs import JobOutputs
from lakeshore.worker.running.state import RunState


class Uploads:
    """The files that one attempt has uploaded. An unchanged file is not sent again."""

    def __init__(self, state: RunState, outputs: JobOutputs) -> None:
        self._state = state
        self.outputs = outputs
        self._published: dict[str, str] = {}  # the `stamp_of` each uploaded file, by key

    def publish(self, run: RunContext, value: object, keys: Iterable[str] | None = None) -> None:
        """Upload the files that a yielded or saved value names. `keys` are those of `run`, if known."""
        named = self.outputs.mentioned_in(value, run)
        if self._state.rules.remote is not None:
            self._upload(run.root, run.written(strings(value) if keys is None else keys), named)

    def publish_all(self, run: RunContext, result: object) -> dict[str, Path]:
        """Upload the files of a function that has returned, and return their paths by key."""
        if self._state.rules.rank or not (self.outputs.may_have_keys() or run.written()):
            return {}
        # The job may have deleted the file of an earlier checkpoint.
        written = {full: path for full, path in run.written().items() if path.exists()}
        others = self.outputs.mentioned_in(result, run) | self.outputs.of_all_ranks()
        self._upload(run.root, written, others)
        return written | others

    def _upload(self, root: Path, written: Mapping[str, Path], others: Mapping[str, Path]) -> None:
        """Upload files. Those of other ranks, attempts and nested calls never fail the job."""
        self._send(root, {full: others.get(full, path) for full, path in written.items()})
        for full in others.keys() - written.keys():
            try:
                self._send(root, {full: others[full]})
            except ClaimLost:
                raise
            except (DispatchError, KeyContractError) as exc:
                self._state.note(f"{full} stays on the worker, because it could not be uploaded: {exc}")

    def _send(self, root: Path, paths: Mapping[str, Path]) -> None:
        remote = self._state.rules.remote
        if remote is None or self._state.is_forked():
            return
        stamps = {full: stamp_of(path) if path.exists() else "" for full, path in paths.items()}
        changed = {full: paths[full] for full, stamp in stamps.items() if self._published.get(full) != stamp}
        claimed = self._state.claimed
        if changed:
            upload = partial(
                remote.publish, claimed.id, claimed.fence, root, changed, self._state.cancel.stopping
            )
            self._state.sink.content.upload(upload, sum(map(_size_of, changed.values())))
        self._published |= stamps

    def share(self, root: Path, keys: Iterable[str]) -> None:
        """Upload the shared paths that several jobs have filled, for `run.read` on other machines."""
        remote = self._state.rules.remote
        claimed = self._state.claimed
        if remote is None:
            return
        for full in keys:
            with suppress(LakeshoreError, OSError):  # the next job is changing the key, and will upload it
                remote.share(claimed.id, claimed.fence, root / full, full)

    def attach(self, path: Path, key: str) -> bool:
        """Store a copy of a file that the job wrote on a host. Return whether this call has stored it."""
        from lakeshore.worker.full_disk import NoSpace  # only a job on a host needs it

        claimed = self._state.claimed
        remote = self._state.rules.remote
        # An agent serves the files of a stopped job from its directory, which a control plane cannot.
        if remote is None or (self._state.cancel.stopping() and claimed.owner is None):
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
