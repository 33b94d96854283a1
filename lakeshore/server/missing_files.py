"""Find the files that jobs have reported as stored, and that the storage lacks."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from lakeshore.operations.stored import StoredFacts
from lakeshore.planes.file_checks import FileCheck
from lakeshore.planes.files import JOBS, job_key
from lakeshore.server.blobs import BlobStore, FileStore, ObjectKey
from lakeshore.server.file_notes import FileNotes
from lakeshore.server.namespaces import NamespaceStore
from lakeshore.states import TERMINAL
from lakeshore.wire.envelope import stored_envelope


def is_in(blobs: BlobStore | None, key: ObjectKey) -> bool:
    """Return whether a storage has a key, and content of the right size for it. Blocks."""
    if blobs is None:
        return False
    try:
        record = FileStore(blobs).find(key)
    except (ValueError, KeyError):  # the record is damaged
        return False
    return record is not None and blobs.size(key.content(record.digest)) == record.size


def check_files(
    plane: NamespaceStore,
    has: Callable[[ObjectKey], bool],
    *,
    seconds: float = math.inf,
    finished_before: float = math.inf,
) -> FileCheck:
    """Ask whether a storage `has` each file of the namespace's finished jobs, for up to `seconds`. Blocks."""
    deadline = time.monotonic() + seconds
    unchecked = sorted(FileNotes(plane).jobs())
    n_files = 0
    missing = []
    while unchecked and time.monotonic() < deadline:
        id = unchecked.pop()
        row = plane.get(id)
        if row is None or row["state"] not in TERMINAL or (row["finished_at"] or 0.0) > finished_before:
            continue
        found = _look_for_files(plane, id, has)
        lacking = [name for name, is_present in found.items() if not is_present]
        if lacking and plane.get(id) != row:  # it has been deleted or requeued meanwhile
            continue
        n_files += len(found)
        missing += [f"{name} of job {id}" for name in lacking]
    return FileCheck(n_files, missing, len(unchecked))


def _look_for_files(plane: NamespaceStore, id: str, has: Callable[[ObjectKey], bool]) -> dict[str, bool]:
    """Return whether each file of a job is present, by its name."""

    def is_present(full: str) -> bool:
        return has(ObjectKey(plane._ns, JOBS, job_key(id, full)))

    stored = StoredFacts.of(plane, id)
    envelope = stored_envelope(plane.envelope(id))
    prefix = "" if envelope is None else envelope.prefix
    found = {key: is_present(key) for key in stored.keys} if stored.is_uploaded else {}
    for file in stored.written:
        if file.content is not None:
            found[file.name] = is_present(stored.full_key(file.name, prefix))
    return found
