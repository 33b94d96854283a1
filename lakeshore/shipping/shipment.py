"""Collect the local modules and the small files that a job needs on the host of an agent.

The job's ``files`` option is a packed manifest, or the content name of one. `lakeshore.shipping.workspace`
reads it.
"""

from __future__ import annotations

import os
import posixpath
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from lakeshore import wire
from lakeshore.shipping.mentions import Mentions
from lakeshore.shipping.named_paths import MOST_FILES, NamedPaths, is_hidden
from lakeshore.text import size
from lakeshore.wire.content import Part, Split, name_of
from lakeshore.wire.large import Source

FILE_BYTES: Final = 50 * 1024 * 1024
JOB_BYTES: Final = 200 * 1024 * 1024
"""The size limits for one file, and for all files of a job."""
_APART_BYTES: Final = 64 * 1024
"""Smaller files are stored inside the manifest, and a smaller manifest inside the envelope."""
_TOO_LARGE: Final = (
    f"at most {MOST_FILES:,} files can be sent with a job, up to {size(FILE_BYTES)} per file and "
    f"{size(JOB_BYTES)} in total"
)


def content_name(path: Path | str) -> str | None:
    """Return the content name of a file, or None if it is not a readable file."""
    try:
        if not Path(path).is_file():
            return None
        with Path(path).open("rb") as file:
            return name_of(
                Source(os.fstat(file.fileno()).st_size, lambda: iter(lambda: file.read(1 << 20), b""))
            )
    except OSError:
        return None


def read_manifest(option: bytes | str, open_content: Callable[[str], Any]) -> dict[str, Any]:
    """Return the manifest of a job's ``files`` option."""
    manifest: dict[str, Any] = wire.unpack(bytes(open_content(option) if isinstance(option, str) else option))
    return manifest


class Shipment:
    """The files and modules of a job, as they are now. Calling it returns the job's ``files`` option.

    Parameters
    ----------
    folder : Path
        The directory that relative paths start from.
    values : iterable
        The job's functions, code objects, arguments and variables.
    sources : iterable of str
        Its Python source.
    with_loaded : bool
        Whether to send all local modules that this process has imported.
    """

    def __init__(
        self, folder: Path, values: Iterable[Any], sources: Iterable[str] = (), *, with_loaded: bool = True
    ) -> None:
        self._folder, self._at, self._room = folder, time.time(), JOB_BYTES
        self._files: dict[str, list[Any]] = {}
        self._left: dict[str, list[Any]] = {}
        self._parts: dict[str, Part] = {}
        mentions = Mentions(folder)
        if with_loaded:
            mentions.add_loaded_modules()
        mentions.add_values(values)
        for source in sources:
            mentions.add_source(source)
        named = self._find(mentions)
        for name in sorted(named.files, key=lambda name: (self._size(name), name)):
            if is_hidden(name):
                self._leave(name, "hidden files are never sent")
            elif not self._take([name]):
                self._leave(name, _TOO_LARGE)
        whole: set[str] = set()
        for group, names in sorted(named.groups.items(), key=lambda item: (len(item[1]), item[0])):
            if self._take(names):
                start = group if group in named.folders else posixpath.dirname(group.partition("*")[0])
                whole.update(each or "." for each in (start, *map(posixpath.dirname, names)))
            elif group not in named.folders or not any(name.startswith(f"{group}/") for name in named.files):
                self._leave(group, _TOO_LARGE)
        for name in sorted(named.absolute):
            self._leave(name, "only relative paths are sent")
        self._modules = {
            name: [file and os.path.relpath(file, folder), source]
            for name, (file, source) in sorted(mentions.modules.items())
        }
        manifest = {
            "files": self._files,
            "folders": sorted(named.folders),
            "partial": [name for name in sorted(named.folders - whole) if self._is_partial(named, name)],
            "left": self._left,
            "modules": self._modules,
        }
        packed = wire.pack(manifest, limit=2 * JOB_BYTES)
        self._option = packed if len(packed) < _APART_BYTES else self._apart(packed, "the job's files")

    def _find(self, mentions: Mentions) -> NamedPaths:
        """Return the named paths, including those in the scripts that are named."""
        scripts: set[str] = set()
        while True:
            variables = (os.environ[name] for name in mentions.texts.intersection(os.environ))
            relative = (value for value in variables if value.isprintable() and not value.startswith("/"))
            bases = {  # for Path(__file__).parent / "words.txt"
                os.path.relpath(parent, self._folder)
                for name, (file, source) in mentions.modules.items()
                if b"__file__" in source
                for parent in Path(file).absolute().parents[: name.count(".") + 2]
            }
            visible = (base for base in bases if not is_hidden(base))
            named = NamedPaths(self._folder, {*mentions.texts, *relative}, visible)
            new = {name for name in named.files if name.endswith(".py")} - scripts
            if not new:
                return named
            scripts |= new
            for name in new:
                if os.access(self._folder / name, os.R_OK):
                    mentions.add_source((self._folder / name).read_bytes())

    def _size(self, name: str) -> int:
        try:
            return (self._folder / name).stat().st_size
        except OSError:
            return 0

    def _take(self, names: list[str]) -> bool:
        """Add all of these files, or none of them if they exceed a limit."""
        sizes = {name: self._size(name) for name in names if name not in self._files}
        if len(names) > MOST_FILES or len(self._files) + len(sizes) > MOST_FILES:
            return False
        if sum(sizes.values()) > self._room or max(sizes.values(), default=0) > FILE_BYTES:
            return False
        for name in sizes:
            path = self._folder / name
            try:
                name.encode()
                modified, data = path.stat(), path.read_bytes()
            except (OSError, UnicodeError) as error:
                self._leave(
                    name.encode(errors="replace").decode(), f"reading failed with {type(error).__name__}"
                )
                continue
            is_small = len(data) < _APART_BYTES
            content = name_of(Source.of(data)) if is_small else self._apart(data, name)
            is_program = bool(modified.st_mode & 0o100)
            self._files[name] = [content, modified.st_mtime, is_program, data if is_small else None]
            self._room -= len(data)
        return True

    def _apart(self, data: bytes, label: str) -> str:
        source = Source.of(data)
        name = name_of(source)
        self._parts[name] = Part(source, label)
        return name

    def _leave(self, name: str, why: str) -> None:
        path = os.path.expanduser(name)  # noqa: PTH111 - it raises no error
        self._left[name] = [why, self._size(path) if os.path.isfile(self._folder / path) else None]  # noqa: PTH113

    def _is_partial(self, named: NamedPaths, folder: str) -> bool:
        """Return whether a directory has data that is not sent."""
        names = (posixpath.normpath(f"{folder}/{entry}") for entry in named.entries(folder))
        return any(
            not (
                is_hidden(name)
                or name.endswith((".py", ".ipynb"))
                or name in self._files
                or name in named.folders
            )
            for name in names
        )

    def __call__(self, split: Split | None) -> bytes | str:
        """Add the large parts to `split`, and return the option."""
        if split is not None:
            split.parts |= self._parts
        return self._option

    def identity(self) -> Mapping[str, Any]:
        """Return the time of this shipment, and the content name of each file and module by relative path."""
        modules = {file: name_of(Source.of(source)) for file, source in self._modules.values() if file}
        return {"at": self._at, "files": {name: each[0] for name, each in self._files.items()} | modules}
