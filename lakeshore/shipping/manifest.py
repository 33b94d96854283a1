"""The manifest, which lists the files and modules that are sent with a job.

A job's ``files`` option is a packed manifest, or the content name of one. Queued jobs contain these bytes, so
the keys of a manifest and the order of each record's fields cannot change.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import starmap
from pathlib import Path, PurePath
from typing import Any, Final, NamedTuple, Self, TypedDict

from lakeshore import wire
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source

MOST_FILES: Final = 200_000
MOST_BYTES: Final = 256 * 1024**3
"""The limits for the number and the total size of the files that a job on a host names."""
MODEST_FILES: Final = 5000
FILE_BYTES: Final = 50 * 1024 * 1024
JOB_BYTES: Final = 200 * 1024 * 1024
"""The limits for files that the job may well not need, or that are held in memory: their number, the size
of each, and their total size."""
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
    own_workers : str
        See `lakeshore.planes.own_jobs`.
    """

    files: Option
    argument_files: Option
    is_call: bool
    own_workers: str


class SentFile(NamedTuple):
    """A file as it was when its job was submitted.

    Attributes
    ----------
    data : bytes or None
        Its bytes, if they are in the manifest.
    pieces : list or None
        Otherwise, the fields of each `Piece`. There are none if the host already had the file. With None, the
        file is stored whole as `content`.
    """

    content: str
    modified_at: float
    is_program: bool
    data: bytes | None
    pieces: Sequence[Sequence[Any]] | None = None

    def to_stored(self) -> list[Any]:
        """Return the fields as a manifest stores them."""
        if self.pieces is None:
            return list(self[:-1])
        return [*self[:-1], list(map(list, self.pieces))]

    def read(self, open_content: OpenContent) -> Iterator[Any]:
        """Yield the file's bytes."""
        if self.data is not None:
            yield self.data
        elif self.pieces is None:
            yield open_content(self.content)
        else:
            for piece in starmap(Piece, self.pieces):
                yield open_content(piece.content)[piece.start : piece.end]


class Piece(NamedTuple):
    """A range of the bytes of a content."""

    content: str
    start: int
    end: int


class ListedFile(NamedTuple):
    """A file of the project of which only the name is sent."""

    size_bytes: int
    modified_at: float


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


class Discarded(NamedTuple):
    """A path that the user has deleted or rolled back, and the jobs whose versions the user had before."""

    jobs: list[str]
    is_deleted: bool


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
    unnamed : list of str
        Those of the `files` that the job does not name. They are sent because they are in the project.
    listed : dict
        The project's other files.
    unlisted : list of str
        The project's directories whose entries are not known.
    hidden : list of str
        The project's hidden files and directories, which stay behind.
    absent : list of str
        The project's files that a function call does not get.
    root : str
        The top of the project, within which absolute paths are moved to the host.
    links : dict
        The relative paths for the absolute ones that lead into the project through a symbolic link.
    tables : list of str
        The content names of packed manifests that have further `files`. `read` adds those.
    ignores_case : bool
        Whether the submitter's directory finds a file under any spelling, as that of a Mac does.
    discarded : dict
        What the user has discarded of the files that came back from a control plane.
    in_place : dict
        The fields of a `lakeshore.shipping.linked_data.Link` for each path that the worker can read itself.
    """

    files: dict[str, SentFile] = field(default_factory=dict)
    folders: list[str] = field(default_factory=list)
    partial: list[str] = field(default_factory=list)
    left: dict[str, LeftFile] = field(default_factory=dict)
    modules: dict[str, SentModule] = field(default_factory=dict)
    unnamed: list[str] = field(default_factory=list)
    listed: dict[str, ListedFile] = field(default_factory=dict)
    unlisted: list[str] = field(default_factory=list)
    hidden: list[str] = field(default_factory=list)
    absent: list[str] = field(default_factory=list)
    root: str = "."
    tables: list[str] = field(default_factory=list)
    ignores_case: bool = False
    links: dict[str, str] = field(default_factory=dict)
    discarded: dict[str, Discarded] = field(default_factory=dict)
    in_place: dict[str, Sequence[Any]] = field(default_factory=dict)

    @classmethod
    def read(cls, option: Option, open_content: OpenContent) -> Self:
        """Return the manifest in a job's option."""
        if isinstance(option, str):
            option = open_content(option)
        stored = wire.unpack(bytes(option))
        files = {name: SentFile(*fields) for name, fields in stored["files"].items()}
        for table in stored.get("tables", ()):
            files |= cls.read(table, open_content).files
        return cls(
            files=files,
            folders=stored["folders"],
            partial=stored["partial"],
            left={name: LeftFile(*fields) for name, fields in stored["left"].items()},
            modules=modules_in(stored["modules"]),
            unnamed=stored.get("unnamed", []),
            listed={name: ListedFile(*fields) for name, fields in stored.get("listed", {}).items()},
            unlisted=stored.get("unlisted", []),
            hidden=stored.get("hidden", []),
            absent=stored.get("absent", []),
            root=stored.get("root", "."),
            ignores_case=stored.get("ignores_case", False),
            links=stored.get("links", {}),
            discarded={name: Discarded(*fields) for name, fields in stored.get("discarded", {}).items()},
            in_place=stored.get("in_place", {}),
        )

    def packed(self) -> bytes:
        """Return the bytes that `read` reads."""
        stored: dict[str, Any] = {
            "files": {name: file.to_stored() for name, file in self.files.items()},
            "folders": self.folders,
            "partial": self.partial,
            "left": {name: list(left) for name, left in self.left.items()},
            "modules": {name: list(module) for name, module in self.modules.items()},
        }
        optional = {
            "unnamed": self.unnamed,
            "listed": {name: list(file) for name, file in self.listed.items()},
            "unlisted": self.unlisted,
            "hidden": self.hidden,
            "absent": self.absent,
            "root": self.root,
            "tables": self.tables,
            "ignores_case": self.ignores_case,
            "links": self.links,
            "discarded": {name: list(each) for name, each in self.discarded.items()},
            "in_place": self.in_place,
        }
        stored |= {key: value for key, value in optional.items() if value and value != "."}
        return wire.pack(stored, limit=2 * JOB_BYTES)

    @property
    def is_empty(self) -> bool:
        """Whether a worker would have nothing to provide or to report."""
        has_entries = any((self.files, self.modules, self.left, self.listed, self.links, self.discarded))
        return not has_entries and set(self.folders) <= {"."}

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
            unnamed=sorted({*self.unnamed, *later.unnamed}),
            listed=self.listed | later.listed,
            unlisted=sorted({*self.unlisted, *later.unlisted}),
            hidden=self.hidden,
            absent=self.absent,
            root=max(self.root, later.root, key=len),
            ignores_case=self.ignores_case,
            links=self.links | later.links,
            discarded=self.discarded,
            in_place=self.in_place | later.in_place,
        )


def content_name(path: Path | str) -> str | None:
    """Return the content name of a file, or None if it is not a readable file."""
    try:
        if not Path(path).is_file():
            return None
        with Path(path).open("rb") as file:
            pieces = iter(lambda: file.read(_READ_BYTES), b"")
            return name_of(Source(os.fstat(file.fileno()).st_size, lambda: pieces))
    except OSError:
        return None
