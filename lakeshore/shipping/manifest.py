"""The manifest, which lists the files and modules that are sent with a job.

A job's ``files`` option is a packed manifest, or the content name of one. Queued jobs contain these bytes, so
the keys of a manifest and the order of each record's fields cannot change.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePath
from typing import IO, Any, Final, NamedTuple, Self, TypedDict

from lakeshore import wire
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source

MOST_FILES: Final = 5000
FILE_BYTES: Final = 50 * 1024 * 1024
JOB_BYTES: Final = 200 * 1024 * 1024
"""The limits for the number of a job's files, for the size of each, and for their total size."""
HIDDEN: Final = "hidden files are sent only on request"
"""The reason of a `LeftFile` that `lakeshore.shipping.hidden` withholds."""
_READ_BYTES: Final = 1024 * 1024

Option = bytes | str
"""A packed manifest, or the content name of one."""
OpenContent = Callable[[str], Any]
"""Returns the bytes of the content with a given name."""


class FileOptions(TypedDict, total=False):
    """The entries of a job's options that say what is sent with it.

    Attributes
    ----------
    files : Option
        The manifest of a cell, a notebook or a function.
    argument_files : Option
        A manifest of what the arguments of a function call need in addition.
    is_call : bool
        Whether the job is a function call. The files that such a job writes are not stored.
    """

    files: Option
    argument_files: Option
    is_call: bool


class SentFile(NamedTuple):
    """A file as it was when its job was submitted. `data` is None if it is stored as `content`."""

    content: str
    modified_at: float
    is_program: bool
    data: bytes | None


class SentModule(NamedTuple):
    """The path and the source of a module. A namespace package has None and no source."""

    file: str | None
    source: bytes

    def import_path(self, name: str) -> str:
        """Return where the module `name` must be, relative to a directory on `sys.path`."""
        stem = name.replace(".", "/")
        if self.file is None or PurePath(self.file).stem == "__init__":
            return f"{stem}/__init__.py"
        return f"{stem}.py"


class LeftFile(NamedTuple):
    """A named path that was not sent. `reason` follows "because", and only a file has a size."""

    reason: str
    size_bytes: int | None


def modules_in(stored: Mapping[str, Sequence[Any]]) -> dict[str, SentModule]:
    """Return the records of modules that were stored as lists."""
    return {name: SentModule(*fields) for name, fields in stored.items()}


@dataclass(slots=True)
class Manifest:
    """What is sent with a job. Paths are relative to the job's directory.

    Attributes
    ----------
    folders : list of str
        The directories that the job expects to exist.
    partial : list of str
        Those of them that have data which was not sent.
    modules : dict
        The user's own modules, by their dotted names.
    """

    files: dict[str, SentFile] = field(default_factory=dict)
    folders: list[str] = field(default_factory=list)
    partial: list[str] = field(default_factory=list)
    left: dict[str, LeftFile] = field(default_factory=dict)
    modules: dict[str, SentModule] = field(default_factory=dict)

    @classmethod
    def read(cls, option: Option, open_content: OpenContent) -> Self:
        """Return the manifest in a job's option."""
        if isinstance(option, str):
            option = open_content(option)
        stored = wire.unpack(bytes(option))
        return cls(
            files={name: SentFile(*fields) for name, fields in stored["files"].items()},
            folders=stored["folders"],
            partial=stored["partial"],
            left={name: LeftFile(*fields) for name, fields in stored["left"].items()},
            modules=modules_in(stored["modules"]),
        )

    def packed(self) -> bytes:
        """Return the bytes that `read` reads."""
        stored = {
            "files": {name: list(file) for name, file in self.files.items()},
            "folders": self.folders,
            "partial": self.partial,
            "left": {name: list(left) for name, left in self.left.items()},
            "modules": {name: list(module) for name, module in self.modules.items()},
        }
        return wire.pack(stored, limit=2 * JOB_BYTES)

    @property
    def is_empty(self) -> bool:
        """Whether a worker would have nothing to provide or to report."""
        return not (self.files or self.modules or self.left) and set(self.folders) <= {"."}

    def joined(self, later: Manifest) -> Manifest:
        """Return a manifest that also has the entries of one that was made later."""
        files = self.files | later.files
        left = self.left | later.left
        partial = set(self.partial).difference(later.folders).union(later.partial)
        return Manifest(
            files=files,
            folders=sorted({*self.folders, *later.folders}),
            partial=sorted(partial),
            left={name: why for name, why in left.items() if name not in files},
            modules=self.modules | later.modules,
        )


def content_name(path: Path | str) -> str | None:
    """Return the content name of a file, or None if it is not a readable file."""
    try:
        if not Path(path).is_file():
            return None
        with Path(path).open("rb") as file:
            return name_of(_source_of(file))
    except OSError:
        return None


def _source_of(file: IO[bytes]) -> Source:
    size_bytes = os.fstat(file.fileno()).st_size
    return Source(size_bytes, lambda: iter(lambda: file.read(_READ_BYTES), b""))
