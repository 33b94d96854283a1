"""This machine's record of each kernel that it has started, wherever that kernel runs."""

from __future__ import annotations

import contextlib
import os
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from lakeshore import settings
from lakeshore.base.file_version import modified_at
from lakeshore.base.locks import Lock
from lakeshore.kernel.client.specs import Spec
from lakeshore.kernel.host.record_file import read_records, write_records
from lakeshore.planes.blobs import try_lock

_saving = Lock()


def kernels_folder() -> Path:
    """Return the directory of the records, and of the kernels that run on this machine."""
    return settings.read().home / "kernels"


def create_kernels_folder() -> None:
    """Create that directory and lakeshore's home, both private."""
    for folder in (settings.read().home, kernels_folder()):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)


@dataclass
class KernelRecord:
    """What a later relay needs to recognize a kernel and to continue with it.

    Attributes
    ----------
    notebook, inode
        The notebook's file. A kernel without one ends with its front end.
    cell_ids, sources : list of str
        The ids of the cells that it has run, and digests of their code.
    connection : str
        What the front end uses again when it restarts the relay: the connection file, or VS Code's session.
    parent : int
        The process that has started the last relay.
    generation, first_number : int
        See `Request`.
    job : str or None
        The id of the latest job.
    """

    spec: str
    host: str | None
    id: str = field(default_factory=lambda: os.urandom(4).hex())
    notebook: str | None = None
    inode: int | None = None
    cell_ids: list[str] = field(default_factory=list)
    sources: list[str] = field(default_factory=list)
    connection: str = ""
    parent: int = 0
    generation: int = 0
    first_number: int = 0
    job: str | None = None
    has_run: bool = False
    is_restarted: bool = False

    @property
    def _path(self) -> Path:
        return kernels_folder() / f"{self.id}.record"

    @property
    def saved_cells(self) -> Path:
        """The file that says which runs the saved notebook has."""
        return self._path.with_suffix(".cells")

    @property
    def forwarded_ports(self) -> Path:
        """The file that has each forwarded port, and its number on this machine."""
        return self._path.with_suffix(".ports")

    @property
    def seen_at(self) -> float:
        """When a relay last had the kernel."""
        return modified_at(self._path, default=time.time())

    @property
    def ran_at(self) -> float:
        """When it last got a cell. It is the time of the lock file, so a cell need not rewrite the record."""
        return modified_at(self._path.with_suffix(".lock"), default=0.0)

    def note_run(self) -> None:
        """Set `ran_at` to now."""
        with contextlib.suppress(OSError):
            os.utime(self._path.with_suffix(".lock"))

    def touch(self) -> None:
        """Set `seen_at` to now."""
        with contextlib.suppress(OSError):
            os.utime(self._path)

    def save(self) -> None:
        """Store the record. On a full disk, the kernel works without that."""
        with _saving, contextlib.suppress(OSError):
            write_records(self._path, [[vars(self)]])

    def delete(self) -> None:
        """Forget the kernel."""
        with _saving:
            self._path.unlink(missing_ok=True)
            for path in kernels_folder().glob(f"{self.id}.*"):
                path.unlink(missing_ok=True)

    def lock(self) -> BinaryIO | None:
        """Reserve the kernel until the returned file is closed. Return None if a relay has it."""
        create_kernels_folder()
        file = self._path.with_suffix(".lock").open("ab")
        if not try_lock(file.fileno(), if_unsupported=True):
            file.close()
            return None
        return file

    @property
    def is_attached(self) -> bool:
        """Whether a relay has the kernel."""
        with self.lock() or contextlib.nullcontext() as file:
            return file is None


def all_records() -> list[KernelRecord]:
    """Return the records, with the most recently used first."""
    paths = kernels_folder().glob("[!.]*.record")
    records = [KernelRecord(**fields) for path in paths for (fields,) in read_records(path)]
    return sorted(records, key=lambda record: -record.seen_at)


def records_of(spec: Spec) -> list[KernelRecord]:
    """Return the records of a kernelspec that have a notebook, in the same order."""
    records = (each for each in all_records() if each.notebook)
    return [each for each in records if (each.spec, each.host) == (spec.name, spec.host)]


def forget_unused() -> None:
    """Delete the records that killed relays have left of kernels which no longer exist, or never did."""
    for record in all_records():
        is_gone = record.job is None or (record.notebook is None and record.host is None)
        if is_gone and not record.cell_ids and not record.is_attached:
            record.delete()
