"""The files of one attempt: the paths that `run.write` and `run.read` give, and their upload."""

from __future__ import annotations

import contextlib
import posixpath
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path, PurePath
from typing import TYPE_CHECKING

from lakeshore.context import RunContext, stamp_of
from lakeshore.errors import ClaimLost, DispatchError, KeyContractError, LakeshoreError
from lakeshore.keys import inside, join, strings
from lakeshore.wire.resumable import resumes
from lakeshore.worker.running.state import RunState

if TYPE_CHECKING:
    from lakeshore.outputs.writing import Writer
    from lakeshore.worker.running.received_keys import ReceivedKeys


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


class JobOutputs:
    """The `lakeshore.context.KeyPaths` of a job. See `lakeshore.outputs` for the rules.

    That package is imported on first use, since it would delay the start of every child process.
    """

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._root = state.rules.root
        self._writers: dict[Path, Writer] = {}
        self._sought: set[str] = set()
        self._has_warned = False
        self._received: ReceivedKeys | None = None

    def receive(self, job: str, result: object) -> None:
        """Remember the keys in the result of another job, which this job gets as an argument."""
        from lakeshore.worker.running.received_keys import ReceivedKeys  # few jobs have dependencies

        self._received = self._received or ReceivedKeys(self._state)
        self._received.add(job, result)

    def begin(self, root: Path) -> None:
        """Set the job's root, and take over the files of an earlier attempt."""
        self._root = root
        if self._state.claimed.fence > 1:
            with self._or_unprotected():
                self._writer(root).catch_up()

    def _writer(self, root: Path) -> Writer:
        if root not in self._writers:
            from lakeshore.outputs.records import Author
            from lakeshore.outputs.writing import Writer

            state = self._state
            writer = Writer(
                root,
                Author(state.claimed.id, state.rules.store, state.claimed.fence),
                may_continue=state.claimed.fence > 1 or state.rules.rank is not None,
                # A snapshot holds the paths.
                is_pinned="process" in state.envelope.cfg or resumes(state.envelope.fn),
                note=self._note,
            )
            self._writers.setdefault(root, writer)  # the job may have several threads
        return self._writers[root]

    def _note(self, text: str) -> None:
        if not self._state.is_forked() and not self._state.cancel.stopping():
            self._state.note(text)

    @contextlib.contextmanager
    def _or_unprotected(self) -> Iterator[None]:
        """Let the job continue if the ledger is another user's, or its file system has no locks."""
        from lakeshore.job_files.patches import real_files  # like the ledger, it is rarely needed

        try:
            with real_files():
                yield
        except OSError as exc:
            if not self._has_warned:
                self._has_warned = True
                self._note(
                    f"the versions of this job's files cannot be recorded ({exc}), so jobs with the same "
                    "key overwrite each other's files. Put run.invocation_id into each key"
                )

    def to_write(self, root: Path, key: str) -> Path:
        """Return the path at which the job writes a key."""
        with self._or_unprotected():
            # A function that resumes from an existing file must find its own, in the latest version.
            if self._state.claimed.fence > 1 and (self._writer(root).path_of(key) or root / key).exists():
                self._download_earlier(root, key)
            self._sought.add(key)
            return self._writer(root).place(key)
        return root / key

    def to_read(self, root: Path, key: str) -> Path:
        """Return the job's own version of a key if it has one, and otherwise the shared path."""
        from lakeshore.outputs.writing import before_reading

        with self._or_unprotected():
            writer = self._writer(root)
            writer.catch_up()
            self._download_earlier(root, key)
            path = writer.path_of(key)
            if path is not None and path.exists():
                return path
            path = before_reading(root, key)
            if self._state.claimed.owner is not None and root == self._root and not path.exists():
                path = self._common_path(key) or path
            if self._received is not None and (warning := self._received.warning_for(root, key, path)):
                self._note(warning)
            return path
        return root / key

    def _common_path(self, key: str) -> Path | None:
        """Return the file without an owner in the worker's root, unless the control plane has the key."""
        from lakeshore.outputs.writing import before_reading

        rules = self._state.rules
        if not (rules.root / key).exists():
            return None
        if rules.remote is not None and rules.remote.has_key(key, self._state.claimed.id):
            return None
        inside(rules.root, key, "key", key)
        return before_reading(rules.root, key)

    def _download_earlier(self, root: Path, key: str) -> None:
        """Download the version that an earlier attempt has uploaded, unless this root has a newer one."""
        claimed = self._state.claimed
        remote = self._state.rules.remote
        if remote is None or claimed.fence == 1 or root != self._root:
            return
        from lakeshore.outputs.entries import parents_of

        writer = self._writer(root)
        for name in (key, *parents_of(key)):  # the file may be part of a directory's key
            if name in self._sought or (name != key and not writer.lacks(key)):
                return
            self._sought.add(name)
            writer.take_uploaded(name, partial(remote.fetch_own, claimed.id, name))

    def is_key(self, path: Path) -> bool:
        """Return whether a path is that of one of the job's keys, or is in such a directory."""
        return any(writer.has_path(path) for writer in self._writers.copy().values())

    def may_have_keys(self) -> bool:
        """Return whether this attempt has used a key, or an earlier attempt or another rank may have."""
        return bool(self._writers) or self._state.rules.rank is not None

    def mentioned_in(self, value: object, run: RunContext) -> dict[str, Path]:
        """Return the paths of the keys in a yielded, saved or returned value, from any rank or attempt."""
        if not self.may_have_keys():
            return {}
        texts = list(strings(value))
        with self._or_unprotected():
            writer = self._writer(run.root)
            if texts:
                writer.catch_up()
            writer.pin_if_among([*texts, *strings(value, kind=PurePath)])
            scopes = {run.prefix, self._state.envelope.prefix}
            names = {posixpath.normpath(posixpath.join(scope, text)) for text in texts for scope in scopes}
            return writer.confirm(names)
        return {}

    def of_all_ranks(self) -> dict[str, Path]:
        """Return the paths of the keys that any rank has written, or nothing if this is not rank 0."""
        if self._state.rules.rank != 0:
            return {}
        with self._or_unprotected():
            writer = self._writer(self._root)
            writer.catch_up()
            return writer.confirm(writer.written())
        return {}

    def close(self, *, has_succeeded: bool = False) -> set[str]:
        """Record the versions, and release the keys. Return the keys whose shared path was added to."""
        merged: set[str] = set()
        if not self._writers or self._state.is_forked():
            return merged
        has_succeeded = has_succeeded and not self._state.rules.rank  # rank 0 speaks for the job
        with self._state.cancel.postponed():
            for root, writer in self._writers.copy().items():
                is_uploaded = has_succeeded and root == self._root and self._state.rules.remote is not None
                with self._or_unprotected():
                    added = writer.close(has_succeeded=has_succeeded, is_uploaded=is_uploaded)
                    if is_uploaded:
                        merged = added
        return merged
