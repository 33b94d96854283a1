"""Collect the modules and files that a job needs on another machine, within the limits of a job.

`lakeshore.shipping.mentions` finds the job's strings and modules, and `lakeshore.shipping.named_paths` the
paths that the strings name. The result is a `Manifest`, from which `lakeshore.shipping.workspace` provides
them on the worker.
"""

from __future__ import annotations

import contextlib
import copy
import os
import posixpath
import time
from collections.abc import Iterable
from pathlib import Path, PurePath
from typing import Any, Final, Literal, Self, TypedDict

from lakeshore.shipping.file_versions import read_file
from lakeshore.shipping.hidden import HiddenFiles, is_hidden
from lakeshore.shipping.manifest import (
    FILE_BYTES,
    HIDDEN,
    JOB_BYTES,
    MOST_FILES,
    LeftFile,
    Manifest,
    Option,
    SentModule,
    modules_in,
)
from lakeshore.shipping.mentions import Mentions
from lakeshore.shipping.module_sources import visible_loaded_modules
from lakeshore.shipping.named_paths import NamedPaths, PathSearch
from lakeshore.text import size
from lakeshore.wire.content import Part, Split, name_of, size_of
from lakeshore.wire.large import Source

ABSOLUTE: Final = "only relative paths are sent"
_IN_ENVELOPE_BYTES: Final = 1024
"""A larger manifest is stored as content, so that the jobs that have the same one share it."""


class SentFiles(TypedDict):
    """When a shipment was made, and the content name of each of its files and modules by relative path."""

    at: float
    files: dict[str, str]


class Shipment:
    """The files and modules of a job, as they are now.

    Parameters
    ----------
    folder : Path
        The directory that relative paths start from.
    values : iterable
        The job's functions, code objects, arguments and variables.
    sources : iterable of str
        Its Python source, or the code cells of its notebook.
    kind : {"cell", "function", "notebook"}
        What the job runs. A cell repeats the imports of its kernel, so it also gets the modules that are
        loaded. A notebook has a kernel of its own, which may import from any directory that it names.
    most_bytes : int
        The limit for the total size of the files.
    """

    def __init__(
        self,
        folder: Path,
        values: Iterable[Any],
        sources: Iterable[str] = (),
        *,
        kind: Literal["cell", "function", "notebook"] = "cell",
        most_bytes: int = JOB_BYTES,
    ) -> None:
        self._folder = folder
        self._is_notebook = kind == "notebook"
        self._most_bytes = most_bytes
        self._room_bytes = most_bytes
        self._at = time.time()
        self._hidden = HiddenFiles(folder)
        self._search = PathSearch(folder, self._hidden)
        self._earlier = Manifest()  # what the job gets from the shipment that this one continues
        mentions = Mentions(folder, is_separate=self._is_notebook)
        mentions.add_values(values)
        for source in sources:
            if self._is_notebook:
                mentions.add_cell(source)
            else:
                mentions.add_source(source)
        if kind == "cell":
            mentions.add_modules(visible_loaded_modules(self._hidden))
        self._collect(mentions)

    def continued(self, values: Iterable[Any]) -> Self | None:
        """Return a shipment of what further values need in addition to this one, or None for nothing."""
        mentions = Mentions(self._folder, is_separate=self._is_notebook)
        mentions.add_values(values)
        if not mentions.texts and not mentions.modules:
            return None
        more = copy.copy(self)
        more._search = self._search.continued()
        more._earlier = self.manifest
        more._collect(mentions)
        if more.manifest.is_empty:
            return None
        return more

    def _collect(self, mentions: Mentions) -> None:
        self.manifest = Manifest()
        self._parts: dict[str, Part] = {}
        self._option: Option | None = None
        named = self._find(mentions)
        for name in sorted(named.files, key=lambda name: (self._size(name), name)):
            if not self._take([name]):
                self._leave(name, self.too_large)
        complete = self._take_groups(named)
        for name in sorted(named.hidden):
            if not self._has_file_in(name):
                self._leave(name, HIDDEN)
        for name in sorted(named.absolute):
            self._leave(name, ABSOLUTE)
        for name, module in sorted(modules_in(mentions.modules).items()):
            if name not in self._earlier.modules:
                file = module.file and self._relative(module.file)
                self.manifest.modules[name] = SentModule(file, module.source)
        self.manifest.folders = sorted(named.folders)
        self.manifest.partial = [
            name for name in sorted(named.folders - complete) if self._is_partial(name, named)
        ]

    @property
    def too_large(self) -> str:
        """The reason for leaving out a file or directory that exceeds a limit."""
        return (
            f"at most {MOST_FILES:,} files can be sent with a job, up to "
            f"{size(min(FILE_BYTES, self._most_bytes))} per file and {size(self._most_bytes)} in total"
        )

    def _find(self, mentions: Mentions) -> NamedPaths:
        """Return the named paths, including those in the scripts that are named."""
        scripts: set[str] = set()
        while True:
            self._search.add(mentions.texts | _variables_named(mentions.texts), self._bases(mentions))
            new = self._scripts(self._search.found) - scripts
            if not new:
                return self._search.found
            scripts |= new
            for name in sorted(new):
                if os.access(self._folder / name, os.R_OK):
                    mentions.add_source((self._folder / name).read_bytes())

    def _scripts(self, named: NamedPaths) -> set[str]:
        names = set(named.files)
        if self._is_notebook:  # as after sys.path.append("src")
            names.update(*(group for group in named.groups.values() if len(group) <= MOST_FILES))
        return {name for name in names if name.endswith(".py")}

    def _bases(self, mentions: Mentions) -> set[str]:
        """Return the directories that modules may start from, as in ``Path(__file__).parent / "a.txt"``."""
        bases: set[str] = set()
        for name, module in modules_in(mentions.modules).items():
            if module.file is not None and b"__file__" in module.source:
                up_to_import_root = Path(module.file).absolute().parents[: name.count(".") + 2]
                bases.update(map(self._relative, up_to_import_root))
        return {base for base in bases if not self._hidden.withholds(base)}

    def _relative(self, path: str | Path) -> str:
        with contextlib.suppress(ValueError):  # on Windows, it may be on another drive
            path = os.path.relpath(path, self._folder)
        return PurePath(path).as_posix()

    def _size(self, name: str) -> int:
        try:
            return (self._folder / name).stat().st_size
        except OSError:
            return 0

    def _has(self, name: str) -> bool:
        return name in self.manifest.files or name in self._earlier.files

    def _has_file_in(self, folder: str) -> bool:
        return any(name.startswith(f"{folder}/") for name in self.manifest.files)

    def _take_groups(self, named: NamedPaths) -> set[str]:
        """Add the directories and patterns that fit, smallest first. Return the directories they cover."""
        complete: set[str] = set()
        for group in sorted(named.groups, key=lambda group: (len(named.groups[group]), group)):
            names = named.groups[group]
            is_folder = group in named.folders
            if self._take(names):
                start = group if is_folder else posixpath.dirname(group.partition("*")[0])
                complete.update(folder or "." for folder in (start, *map(posixpath.dirname, names)))
                continue
            # In Path("data") / "a.csv", the directory is only named on the way to the file.
            is_on_the_way = is_folder and any(name.startswith(f"{group}/") for name in named.files)
            if not is_on_the_way:
                self._leave(group, self.too_large)
        return complete

    def _take(self, names: list[str]) -> bool:
        """Add all of these files, or none of them if they exceed a limit."""
        sizes = {name: self._size(name) for name in names if not self._has(name)}
        n_files = len(self._earlier.files) + len(self.manifest.files) + len(sizes)
        if len(names) > MOST_FILES or n_files > MOST_FILES:
            return False
        if sum(sizes.values()) > self._room_bytes or max(sizes.values(), default=0) > FILE_BYTES:
            return False
        for name in sizes:
            try:
                name.encode()  # a manifest cannot hold a name that is not valid UTF-8
                file, source = read_file(self._folder / name)
            except (OSError, UnicodeError) as error:
                self._leave(name, f"reading failed with {type(error).__name__}")
                continue
            self.manifest.files[name] = file
            self._room_bytes -= size_of(file.content)
            if source is not None:
                self._parts[file.content] = Part(source, name)
        return True

    def _leave(self, name: str, reason: str) -> None:
        path = self._folder / os.path.expanduser(name)  # noqa: PTH111 - it raises no error
        size_bytes = None
        if os.path.isfile(path):  # noqa: PTH113 - as above
            size_bytes = self._size(str(path))
        self.manifest.left[name.encode(errors="replace").decode()] = LeftFile(reason, size_bytes)

    def _is_partial(self, folder: str, named: NamedPaths) -> bool:
        """Return whether a directory has data that is not sent."""
        for entry in self._search.listings.entries(folder):
            name = posixpath.normpath(f"{folder}/{entry}")
            is_data = not is_hidden(entry) and not name.endswith((".py", ".ipynb"))
            if is_data and not self._has(name) and name not in named.folders:
                return True
        return False

    def option(self, split: Split | None) -> Option:
        """Return the job's ``files`` option, and add the content that it refers to to `split`."""
        if self._option is None:
            packed = self.manifest.packed()
            self._option = packed
            if len(packed) >= _IN_ENVELOPE_BYTES:
                source = Source.of(packed)
                self._option = name_of(source)
                self._parts[self._option] = Part(source, "the job's files")
        if split is not None:
            split.parts |= self._parts
        return self._option

    def content(self, name: str) -> bytes:
        """Return the bytes of one of the manifest's files."""
        file = self.manifest.files[name]
        if file.data is not None:
            return file.data
        return b"".join(self._parts[file.content].source)

    def identity(self) -> SentFiles:
        """Return what tells whether a later shipment has the same files and modules."""
        files = {name: file.content for name, file in self.manifest.files.items()}
        for module in self.manifest.modules.values():
            if module.file is not None:
                files[module.file] = name_of(Source.of(module.source))
        return SentFiles(at=self._at, files=files)


def _variables_named(texts: set[str]) -> set[str]:
    """Return the values of the environment variables that strings name, if they may be relative paths."""
    values = (os.environ[name] for name in texts.intersection(os.environ))
    return {value for value in values if value.isprintable() and not value.startswith("/")}
