"""The content of a store. Rows record what exists and what uses it, and the bytes are in files or rows.

A SQLite plane keeps the bytes in a directory next to its file, so that workers can memory-map them.
PostgreSQL keeps them in rows of `content_piece`. So does a SQLite file that came from a backup or a
migration, until the content is first used.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from lakeshore.base.caching import remember
from lakeshore.errors import ContentError
from lakeshore.planes.content.folder import (
    PIECE_BYTES,
    ContentFolder,
    Piece,
    Progress,
    mismatch,
    no_progress,
    shown,
)
from lakeshore.planes.content.store import (
    KEPT_PREFIX,
    KEPT_SECONDS,
    UPLOAD_SECONDS,
    ContentStore,
    Kind,
    Use,
    cache_of,
    file_errors,
    folder_name,
    unusable,
)
from lakeshore.planes.contract import check_held, check_name
from lakeshore.planes.store.base import StoreBase
from lakeshore.planes.store.engine import Row, Transaction
from lakeshore.planes.workers import has_died
from lakeshore.wire import content
from lakeshore.wire.content import new_hash
from lakeshore.wire.large import Source

_DELETED_AT_ONCE: Final = 50
_KINDS: Final = {"schedule": "schedule"}
_MOST_UPLOADS: Final = 1000


class StoreWithContent(StoreBase):
    """The base class of the parts of a store that use its large data."""

    @property
    def content_store(self) -> StoredContent:
        """The store for the large data of this namespace."""
        return StoredContent(self, self._ns)


class StoredContent(ContentStore):
    """The content of one namespace of a store."""

    def __init__(self, store: StoreBase, ns: str) -> None:
        self._store, self._ns = store, ns

    @property
    def _appended(self) -> AppendedHashes:
        return AppendedHashes(self._store._address_shown(), self._ns)

    @property
    def _files(self) -> ContentFolder | None:
        root = self._store._content_root()
        return None if root is None else ContentFolder(root / folder_name(self._ns))

    @property
    def folder(self) -> ContentFolder:
        """The directory next to a SQLite file, or else this machine's cache."""
        return self._files or cache_of(self._store._address_shown(), self._ns)

    def _rows(self, statement: str, name: str, **more: Any) -> list[Row]:
        params = {"ns": self._ns, "name": content.check_name(name), **more}
        return self._store._read(lambda tx: tx.rows(statement, params))

    def _update(self, name: str, *statements: str, **more: Any) -> int:
        params = {"ns": self._ns, "name": name, **more}
        return self._store._write(
            lambda tx: [tx.update(statement, params) for statement in statements][-1], durable=False
        )

    def _guarded(self, tx: Transaction, use: Use) -> dict[str, Any]:
        """Check the claim of a use, if it has one, and return the use's statement parameters."""
        if use.worker_id is not None:
            claim = self._store._claim_params(*check_held(use.owner, use.worker_id, use.fence))
            self._store._check_claim(tx, {**claim, "any_worker": False, "ends": use.kind == "job"})
        return {"ns": self._ns, "kind": use.kind, "owner": check_name(use.owner, "owner")}

    def hold(self, use: Use, names: Collection[str]) -> dict[str, int]:
        """Protect content from pruning. See `ContentStore.hold`."""
        ordered = sorted(set(map(content.check_name, names)))  # one lock order prevents deadlocks
        self._appended.forget(ordered)  # an upload that resumes must verify the rows that are there

        def work(tx: Transaction) -> list[Row]:
            params, states = self._guarded(tx, use) | {"now": self._store._now()}, []
            for name in ordered:
                each = {**params, "name": name, "size": content.size_of(name)}
                if files is not None and _is_foreign(tx, files, each):
                    files.set_shared(name, True)
                states += tx.rows("hold_content", each)
                tx.rows("add_use", each)
            return states

        files = self._files
        with contextlib.nullcontext() if files is None else file_errors(files):
            states = self._store._write(work, durable=False)
        missing = {}
        for name, state in zip(ordered, states, strict=True):
            if files is None:
                if not state.stored:
                    missing[name] = state.received
                continue
            with file_errors(files):
                if not state.stored or not (files.has(name) or self._rows("has_pieces", name)):
                    missing[name] = min(files.received(name), content.size_of(name))
        return missing

    def record_use(self, tx: Transaction, kind: Kind, owner: str, names: Collection[str]) -> None:
        """Record that a new job or schedule uses content, in the transaction that stores the job or schedule.

        Raises
        ------
        ContentError
            If the content is not stored.
        """
        for name in sorted(names):
            params = {"ns": self._ns, "kind": kind, "owner": owner, "name": name, "now": self._store._now()}
            if not tx.rows("usable_content", params | _KINDS):
                raise ContentError(
                    f"submit: the job needs {shown(name)}, which is not stored in this namespace. Nothing "
                    "was submitted. This can happen if you submit an already serialized job, because its "
                    "large values, such as arrays, are stored separately. In that case, submit the original "
                    "function call instead."
                )
            tx.rows("add_use", params)

    def release(self, use: Use, keep: Collection[str] = ()) -> None:
        """End a use. See `ContentStore.release`."""
        kept = set(keep)

        def work(tx: Transaction) -> list[str]:
            params = self._guarded(tx, use)
            names = [row.name for row in tx.rows("used_by", params) if row.name not in kept]
            tx.run_many("drop_use", [{**params, "name": name} for name in names])
            return names

        # A power failure must not bring back a checkpoint whose files are deleted.
        self._delete_unused(self._store._write(work, durable=use.kind != "upload"))

    def send(self, name: str, source: Source, start: int, progress: Progress) -> None:
        """Store content that has been held. A file is written all at once."""
        files = self._files
        if files is None:
            super().send(name, source, start, progress)
            return
        with file_errors(files):
            files.fill(name, lambda at: source.pieces(at, PIECE_BYTES), progress)
        self._mark_stored(name)

    def write(self, name: str, start: int, data: Piece) -> int | None:
        """Append a piece. See `ContentStore.write`."""
        size, files = content.size_of(content.check_name(name)), self._files
        if start + len(data) > size:
            raise ValueError(
                f"this chunk would end at byte {start + len(data):,}, but the content has only {size:,} "
                "bytes. Check the 'start' offset."
            )
        if files is not None:
            if not self._rows("content_state", name):
                raise _not_held(name)
            with file_errors(files):
                received = files.append(name, start, data)
            if received is not None:
                return received
        else:
            received = self._append(name, start, bytes(data))
            if received is None or received < size:
                return received
            if not (self._appended.matches(name) or self._has_sound_rows(name)):
                self._update(name, "reset_content", "drop_pieces")
                raise mismatch(name)
        self._mark_stored(name)
        return None

    def _append(self, name: str, start: int, data: bytes) -> int | None:
        params = {"ns": self._ns, "name": name, "start": start, "body": data, "n": len(data)}

        def work(tx: Transaction) -> tuple[bool, Row]:
            if start + len(data) < content.size_of(name):  # the last piece waits for the disk
                tx.rows("commit_lazily", {})
            is_appended = bool(data and tx.update("advance_content", params))
            if is_appended:
                tx.rows("put_piece", params)
            for state in tx.rows("content_state", params):
                return is_appended, state
            raise _not_held(name)

        is_appended, state = self._store._write(work, durable=False)
        if is_appended:
            self._appended.add(name, start, data)
        return None if state.stored else int(state.received)

    def _mark_stored(self, name: str) -> None:
        replaced = () if self._files is None else ("drop_pieces",)  # the damaged rows of a restored backup
        if not self._update(name, *replaced, "mark_stored"):
            raise _not_held(name)

    def read(self, name: str, start: int) -> bytes:
        """Return a piece. See `ContentStore.read`."""
        # Try the rows first. They may be moving into a file, or may have been restored next to a damaged one.
        for piece in self._rows("piece_at", name, start=start):
            return bytes(piece.body[start - piece.start :])
        if (files := self._files) is not None:
            with file_errors(files), contextlib.suppress(FileNotFoundError):
                return files.read(name, start)
        raise unusable(name)

    def has_file(self, name: str) -> bool:
        """Return whether content has a file that is not known to be damaged, without reading it."""
        return self._files is not None and self._files.has(name)

    def _has_sound_rows(self, name: str) -> bool:
        return has_sound_rows(name, lambda start: self._rows("piece_at", name, start=start))

    def is_sound(self, name: str) -> bool:
        """Read content and return whether it is stored and undamaged, without writing to the database."""
        files = self._files
        if files is None:
            return self._has_sound_rows(name)
        with file_errors(files):
            return self._has_sound_rows(name) or files.is_sound(name)  # bytes move from rows to a file

    def check(self, name: str) -> bool:
        """Verify content, and record the outcome. See `ContentStore.check`."""
        for state in self._rows("content_state", name):
            is_sound = self._drop_spare_rows(name) or self.is_sound(name)
            if is_sound and not state.stored:
                self._update(name, "mark_stored")
            # The state of a file is recorded by its folder. Damaged rows stay until they are sent again.
            if not is_sound and state.stored and (self._files is None or self._rows("has_pieces", name)):
                self._update(name, "doubt_content")
            return is_sound
        return False

    def unusable(self, name: str) -> ContentError:
        """Return the error for missing or damaged content, which names a directory that was left behind."""
        root = self._store._content_root()
        if root is None or root.exists():
            return unusable(name)
        return ContentError(
            f"{shown(name)} is missing, because the directory {str(root)!r} does not exist. If the database "
            "file was copied, moved or renamed, do the same with the '-content' directory that was next to "
            "it, and try again."
        )

    def _drop_spare_rows(self, name: str) -> bool:
        """Delete the rows of content that also has an intact file. Return whether any were deleted."""
        files = self._files
        if files is None or not self._rows("has_pieces", name):
            return False
        with file_errors(files):
            if not files.is_sound(name):
                return False
        try:
            files.set_shared(name, True)  # see `_is_foreign`
        except OSError:  # the disk is full
            return False
        return bool(self._update(name, "drop_pieces"))

    def fetch(self, name: str, *, suspect: bool = False, progress: Progress = no_progress) -> None:
        """Copy content into `folder`. In a SQLite plane, the rows are deleted once the file exists."""
        if self._files is None:
            super().fetch(name, suspect=suspect, progress=progress)
            return
        is_present = self.folder.has(name) or self._rows("has_pieces", name)
        if (suspect or not is_present) and not self.check(name):
            raise self.unusable(name)
        if not self._rows("has_pieces", name):
            return
        is_foreign = (self.folder.path / name).exists()
        super().fetch(name, suspect=suspect, progress=progress)
        if is_foreign:  # it may not have been verified
            self._drop_spare_rows(name)
        else:
            self._update(name, "drop_pieces")

    def prune(self) -> None:
        """End the uses by jobs, schedules and submitters that are gone, and delete unused content."""
        store, now = self._store, self._store._now()
        files = self._files
        params = {"ns": self._ns, "cut": now}
        if store._read(lambda tx: tx.rows("has_content", params)):
            for upload in store._read(lambda tx: tx.rows("uploads", params)):
                seconds = KEPT_SECONDS if upload.owner.startswith(KEPT_PREFIX) else UPLOAD_SECONDS
                process = upload.owner.removeprefix(KEPT_PREFIX).partition("/")[0]  # a server adds the user
                if upload.held_at < now - seconds or has_died(process):
                    self.release(Use("upload", upload.owner))
            store._write(lambda tx: tx.rows("drop_dead_uses", params | _KINDS))
        unused = {row.name for row in store._read(lambda tx: tx.rows("unused_content", params))}
        if files is not None:
            with file_errors(files):
                files.empty_trash()
            for row in store._read(lambda tx: tx.rows("in_rows", params)):
                self._drop_spare_rows(row.name)
        self._delete_unused(sorted(unused))

    def unknown_files(self, older_than: float = -math.inf) -> dict[str, int]:
        """Return the size of each file that the database does not list, and that is older than this age.

        `prune` leaves these files, because they may belong to a database that was renamed or replaced.
        """
        files = self._files
        if files is None:
            return {}
        with file_errors(files):
            sizes = files.names(older_than)  # listed first, because a row is written before its file
        for row in self._store._read(lambda tx: tx.rows("content_names", {"ns": self._ns})):
            sizes.pop(row.name, None)
        return sizes

    def delete_unknown_files(self, older_than: float) -> int:
        """Delete the files that `unknown_files` returns, and return their total size."""
        sizes = self.unknown_files(older_than)
        for name in sizes:
            with file_errors(self.folder):
                self.folder.set_shared(name, False)
        self._delete_unused(sorted(sizes))
        return sum(sizes.values())

    def _delete_unused(self, names: Sequence[str]) -> None:
        names = [name for name in names if not self._rows("is_used", name)]
        files = self._files if names else None

        def work(tx: Transaction, some: Sequence[str]) -> None:
            for name in some:
                params = {"ns": self._ns, "name": name}
                is_locked = bool(tx.rows("content_state", params))  # waits for a concurrent new use
                if not tx.rows("is_used", params):
                    is_foreign = is_locked and files is not None and _is_foreign(tx, files, params)
                    if is_locked:  # otherwise it is already pruned, and any new row belongs to a new use
                        tx.rows("drop_pieces", params)
                        tx.rows("drop_content", params)
                    if files is not None and not is_foreign:
                        files.set_aside(name)  # under the write lock, so that the next `hold` sees the move

        with contextlib.nullcontext() if files is None else file_errors(files):
            for first in range(0, len(names), _DELETED_AT_ONCE):
                some = names[first : first + _DELETED_AT_ONCE]
                self._store._write(lambda tx, some=some: work(tx, some), durable=False)  # type: ignore[misc]
            if files is not None:
                files.empty_trash()


def has_sound_rows(name: str, rows_at: Callable[[int], list[Row]]) -> bool:
    """Return whether the rows of a content match its name. `rows_at` queries the piece at an offset."""

    def pieces() -> Iterator[bytes]:
        start = 0
        while start < content.size_of(name):
            rows = rows_at(start)
            if not rows or rows[0].start != start or not rows[0].body:
                return
            start += len(rows[0].body)
            yield rows[0].body

    return content.name_of(Source(content.size_of(name), pieces)) == name


def _is_foreign(tx: Transaction, files: ContentFolder, params: dict[str, Any]) -> bool:
    """Return whether the file of a content was written by another database that was at this path before.

    This database then has no row for the content, or it is a restored backup that still has its own copy.
    """
    if not (files.path / params["name"]).exists():
        return False
    return not tx.rows("content_state", params) or bool(tx.rows("has_pieces", params))


def _not_held(name: str) -> ContentError:
    return ContentError(f"{shown(name)} was pruned while it was being uploaded. Submit the job again.")


class _Prefix(NamedTuple):
    """The hasher that has seen the first `n_bytes` bytes of a content."""

    digest: Any
    n_bytes: int


_prefixes: dict[tuple[str, str, str], _Prefix] = {}


class AppendedHashes:
    """The hashes of the uploads to a namespace whose pieces this process has all inserted, in order."""

    def __init__(self, address: str, ns: str) -> None:
        self._scope = (address, ns)

    def add(self, name: str, start: int, data: bytes) -> None:
        """Record a piece that has been inserted."""
        prefix = self._take(name)  # so that no other thread uses the hasher meanwhile
        if start == 0:
            prefix = _Prefix(new_hash(), 0)
        if prefix is None or prefix.n_bytes != start:
            return
        prefix.digest.update(data)
        # Without a limit, abandoned uploads would never be removed.
        remember(
            _prefixes, (*self._scope, name), _Prefix(prefix.digest, start + len(data)), most=_MOST_UPLOADS
        )

    def matches(self, name: str) -> bool:
        """End an upload, and return whether its pieces are known to match its name."""
        prefix = self._take(name)
        return prefix is not None and f"{prefix.digest.hexdigest()}-{prefix.n_bytes}" == name

    def forget(self, names: Iterable[str]) -> None:
        """Forget what is known about these uploads."""
        for name in names:
            self._take(name)

    def _take(self, name: str) -> _Prefix | None:
        return _prefixes.pop((*self._scope, name), None)
