"""Store the many small files of a member's job in *packs*, since each upload costs requests and syncs.

A pack is the bytes of its files, one after another, and is stored like any other file of the job. The job's
report says where each file is.
"""

from __future__ import annotations

import hashlib
import io
import tempfile
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from pathlib import Path
from typing import Final

from lakeshore.errors import LakeshoreError
from lakeshore.keys import join
from lakeshore.operations.stored import Packed, StoredFacts, WorkspaceReport, key_of
from lakeshore.planes.base import capabilities
from lakeshore.planes.files import JOBS, job_key

FIRST_VERSION: Final = 7
"""The submitter of a job with a lower version cannot read packs."""
SMALL_BYTES: Final = 256 * 1024
_PACK_BYTES: Final = 4 * 1024 * 1024
"""Fetching one file downloads its whole pack."""
_UNPACKED: Final = 10
"""So many files get keys of their own, which lets jobs with equal files share their space."""


class Packer:
    """Collects the files of one attempt. `store` uploads a file under a key in the scope `prefix`."""

    def __init__(self, store: Callable[[Path, str], bool], prefix: str) -> None:
        self._store = store
        self._prefix = prefix
        self._n_unpacked = 0
        self._data = bytearray()
        self._ranges: dict[str, tuple[int, int]] = {}
        self._places: dict[str, Packed | None] = {}  # None if the upload has failed

    def add(self, path: Path, key: str) -> bool:
        """Store a file, at the latest in `finish`. Return False if that has already failed."""
        try:
            if self._n_unpacked < _UNPACKED or path.stat().st_size > SMALL_BYTES:
                is_stored = self._store(path, key)
                self._n_unpacked += is_stored
                return is_stored
            join(self._prefix, key, "key")
            data = path.read_bytes()
        except (OSError, LakeshoreError):  # it cannot be read, or `q.fetch` would refuse its name
            return False
        self._ranges[key] = len(self._data), len(data)
        self._data += data
        if len(self._data) >= _PACK_BYTES:
            self._upload()
        return True

    def _upload(self) -> None:
        key = f".lakeshore-packs/{hashlib.sha256(self._data).hexdigest()}"  # hidden, so no file has this key
        try:
            with tempfile.NamedTemporaryFile(prefix="lakeshore-pack-") as file:
                file.write(self._data)
                file.flush()
                is_stored = self._store(Path(file.name), key)
        except OSError:  # a full disk must not fail a job that has done its work
            is_stored = False
        full = join(self._prefix, key, "key")
        for each, (start, size_bytes) in self._ranges.items():
            place = Packed(full, start, size_bytes)
            self._places[each] = place if is_stored else None
        self._data, self._ranges = bytearray(), {}

    def finish(self, report: WorkspaceReport) -> WorkspaceReport:
        """Upload the last pack, and complete the report of the files that were added."""
        if self._ranges:
            self._upload()
        for file in report.get("written", ()):
            if place := self._places.get(key_of(file[0])):
                report.setdefault("packed", {})[file[0]] = list(place)
            elif key_of(file[0]) in self._places:
                file[-1] = None  # its content
        return report


def unpack(stored: StoredFacts, names: Iterable[str]) -> Iterator[tuple[str, bytes | None]]:
    """Yield those of a job's files that are in packs, each with its bytes, or None if the pack is lost."""
    remote = capabilities(stored.plane).remote
    in_order = sorted(stored.packed.keys() & names, key=stored.packed.__getitem__)
    for key, group in groupby(in_order, lambda name: stored.packed[name].key):
        pack = io.BytesIO()
        is_found = remote and remote.get_file(JOBS, job_key(stored.id, key), pack, most=2 * _PACK_BYTES)
        for name in group:
            pack.seek(stored.packed[name].start)
            yield name, pack.read(stored.packed[name].size_bytes) if is_found else None
