"""The records of jobs: their projects' sources and configuration files, in the user's private directory.

``LAKESHORE_HOME/records`` has one `Manifest` for each state of a project, and each content once, in
``files``. The directory serves several planes, so a file in ``uses`` lists the jobs of each submission.
`lakeshore.operations.project_files` decides which files are recorded.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path, PureWindowsPath
from typing import Any, Final, Self, TypedDict

from blake3 import blake3

from lakeshore import settings
from lakeshore.base.file_version import FileVersion, modified_at
from lakeshore.base.posix import read_file
from lakeshore.errors import LakeshoreError
from lakeshore.operations.project_files import ProjectFiles
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.owners import user_of
from lakeshore.planes.place import machine_id, short_id
from lakeshore.wire.job_config import Record

_UNDER_WAY: Final = ".new"
_LONGEST_SUBMISSION_SECONDS: Final = 86400.0
_digests: Final[dict[str, tuple[FileVersion, str]]] = {}


class Manifest(TypedDict):
    """The notebook's directory, the project's top, and each real path's digest, size and ``st_mtime_ns``."""

    folder: str
    root: str
    files: dict[str, list[Any]]


def _folder() -> Path:
    return settings.home() / "records"


def _key_of(plane: Plane) -> str:
    path = capabilities(plane).path  # machines that share a home may each have a store at one path
    is_of_machine = path is not None and settings.home() not in path.parents
    return short_id(repr(plane), user_of(plane) or "", machine_id() if is_of_machine else "")


class Recording(contextlib.AbstractContextManager["Recording"]):
    """Records the project for the jobs that are submitted in its ``with`` block."""

    def __init__(self, plane: Plane) -> None:
        self._folder = _folder()
        self._use = self._folder / "uses" / f"{_key_of(plane)}-{os.urandom(8).hex()}.jobs"
        self._project: ProjectFiles | None = None
        self._files: dict[str, list[Any]] = {}
        self._record = Record(file="", at=time.time())

    def __enter__(self) -> Self:
        with _explained():
            for each in (self._folder.parent, self._folder, self._use.parent, self._folder / "files"):
                each.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._use.with_suffix(_UNDER_WAY).touch()  # `free` spares what is stored or touched from now on
            self.began_at = self._use.with_suffix(_UNDER_WAY).stat().st_mtime
        return self

    def __exit__(self, *error: object) -> None:
        with contextlib.suppress(OSError):  # then it counts as under way for a day
            self._use.with_suffix(_UNDER_WAY).unlink()

    def take(self, id: str, modules: Iterable[str] = (), texts: Iterable[str] = ()) -> Record:
        """Return the ``record`` option of a job, which uses `modules`. Its `texts` may name further files."""
        with _explained():
            if self._project is None:
                self._project = ProjectFiles(modules)
                self._record.update(self._project.commit())
            found = self._project.take_new(texts)
            if found or not self._record["file"]:
                self._files |= {path: entry for path in found if (entry := self._stored(path, found[path]))}
                manifest = Manifest(folder=self._project.folder, root=self._project.root, files=self._files)
                data = json.dumps(manifest, sort_keys=True).encode()
                self._record["file"] = str(self._folder / f"{blake3(data).hexdigest(16)}.json")
                self._write(self._record["file"], data)
        return self.share(id, self._record.copy())

    def share(self, id: str, record: Record) -> Record:
        """Keep a record for as long as this job exists, and return it."""
        with _explained(), self._use.open("a", encoding="utf-8") as file:
            file.write(f"{id} {PureWindowsPath(record['file']).name}\n")
        return record

    def _stored(self, path: str, version: FileVersion) -> list[Any] | None:
        """Store a file's content, and return its entry of the manifest, or None if it cannot be read."""
        files = f"{self._folder}{os.sep}files{os.sep}"
        known, digest = _digests.get(path, (None, ""))
        if known != version or not _touch(files + digest):
            is_settled = version.is_settled()
            if (data := read_file(path)) is None:
                return None
            digest = blake3(data).hexdigest(16)
            self._write(files + digest, data)
            if is_settled:
                _digests[path] = version, digest
        return [digest, *version.portable]

    def _write(self, path: str, data: bytes) -> None:
        if read_file(path) != data or not _touch(path):  # a power cut may have emptied it
            draft = f"{path}.{self._use.name}"
            with open(draft, "wb") as file:  # noqa: PTH123 - several times as fast
                file.write(data)
            os.replace(draft, path)  # noqa: PTH105 - as above


def _touch(path: str) -> bool:
    try:
        os.utime(path)
    except FileNotFoundError:
        return False
    return True


@contextlib.contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise LakeshoreError(
            f"nothing was submitted, because the project's files cannot be recorded in {_folder()}: "
            f"{error.strerror}. Free some space there, or set LAKESHORE_HOME to another directory."
        ) from None


def manifest_of(record: object) -> Manifest | None:
    """Return the manifest of a ``record`` option if this user has it. The option is untrusted."""
    with contextlib.suppress(OSError, ValueError, TypeError, KeyError):
        name = PureWindowsPath(record["file"]).name  # type: ignore[index]
        manifest: Manifest = json.loads((_folder() / name).read_bytes())
        return manifest
    return None


def content_of(digest: str) -> bytes | None:
    """Return the content of a recorded file, or None if it is gone or damaged."""
    data = read_file(str(_folder() / "files" / digest))
    return data if data is not None and blake3(data).hexdigest(16) == digest else None


def free(plane: Plane, deleted: Collection[str] | None = None) -> None:
    """Delete the records that no job has. Only the `deleted` jobs of the plane are looked up, or else all."""
    # A later prune frees what this one has left. The `Recording` reads the clock of the file system.
    with contextlib.suppress(OSError, LakeshoreError), Recording(plane) as own:
        folder, key, needed, before = _folder(), _key_of(plane), set[str](), own.began_at
        for use in {each.with_suffix(".jobs") for each in folder.glob("uses/*")}:
            began_at = modified_at(use.with_suffix(_UNDER_WAY), 0.0)
            lines = use.read_text("utf-8").splitlines() if use.exists() else []
            names = dict(line.partition(" ")[::2] for line in lines)
            is_asked = use.name.startswith(key) and (deleted is None or not names.keys().isdisjoint(deleted))
            if began_at > own.began_at - _LONGEST_SUBMISSION_SECONDS:
                before = min(before, began_at)
            elif not names or (is_asked and not any(map(plane.get, names))):
                use.unlink(missing_ok=True)
                use.with_suffix(_UNDER_WAY).unlink(missing_ok=True)
                continue
            needed.update(names.values())
        for name in list(needed):
            manifest = manifest_of({"file": name})
            needed.update(digest for digest, *_ in (manifest["files"].values() if manifest else ()))
        for path in [*folder.glob("*.json*"), *folder.glob("files/*")]:
            if path.name not in needed and modified_at(path, before) < before:
                path.unlink()
