"""Collect the modules and files that a job needs on another machine, within the limits of a job.

`lakeshore.shipping.mentions` finds the job's strings and modules, and `lakeshore.shipping.file_choice` the
paths that the user wrote. `lakeshore.shipping.project` lists the other files. The result is a `Manifest`,
from which `lakeshore.shipping.workspace` provides them on the worker.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import os
import posixpath
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from itertools import filterfalse
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, NotRequired, Self, TypedDict

from lakeshore.analysis.editable import roots_of
from lakeshore.base.caching import remember
from lakeshore.base.file_names import ignores_case
from lakeshore.base.text import size
from lakeshore.errors import ContentError
from lakeshore.planes.content.progress import Bar
from lakeshore.planes.contract import Plane
from lakeshore.planes.place import short_id
from lakeshore.shipping.file_choice import Choice, FileChooser, relative_to
from lakeshore.shipping.file_versions import LocalFile, read_file
from lakeshore.shipping.hidden import INCLUDE_FILE, HiddenFiles, is_hidden
from lakeshore.shipping.linked_data import LinkChooser, add_links
from lakeshore.shipping.manifest import (
    FILE_BYTES,
    HIDDEN,
    JOB_BYTES,
    MODEST_FILES,
    MOST_BYTES,
    MOST_FILES,
    FileOptions,
    LeftFile,
    Manifest,
    Option,
    Piece,
    SentFile,
    SentModule,
    modules_in,
)
from lakeshore.shipping.mentions import Mentions
from lakeshore.shipping.module_sources import visible_loaded_modules
from lakeshore.shipping.named_paths import PathSearch
from lakeshore.shipping.outside_files import Boundary, announce
from lakeshore.shipping.project import Rest, Wanted, is_project, small_files, without_private
from lakeshore.shipping.returned import Returned
from lakeshore.shipping.standby import Standby, StandbyLimits, option_for
from lakeshore.wire.content import Label, Part, Split, name_of, size_of
from lakeshore.wire.large import Source

ABSOLUTE: Final = "it is outside the project"
_CREDENTIAL: Final = "it is named like a credential, and the job's code does not have its own path"
_INLINE_BYTES: Final = 64 * 1024
"""If the files below this size have no more than this in total, they are stored inside the manifest."""
_BUSY_SECONDS: Final = 600.0
"""An unnamed file that is this recent may be a log that still grows, so it is read only once."""
LABEL: Final = Label("the job's files")
_IN_ENVELOPE_BYTES: Final = 1024
"""A larger manifest is stored as content, so that the jobs that have the same one share it."""
_MANY_FILES: Final = 1000
"""The average number of files in a table. A directory with more is taken for a data set."""
_BUNDLE_BYTES: Final = 256 * 1024
_DATA_SET_BUNDLE_BYTES: Final = 4 * 1024 * 1024
"""The average sizes of bundles. Files outside a data set are edited more often."""
_bundle_names: dict[str, str] = {}
"""The content name of each bundle by a digest of its members, so that they need not be read again."""


class SentFiles(TypedDict):
    """When a shipment was made, and the content name of each of its files and modules by relative path.

    `unnamed` has the rest of the project, with an empty string if only the name of an entry was sent.
    """

    at: float
    files: dict[str, str]
    unnamed: NotRequired[dict[str, str]]


class _Limits(NamedTuple):
    n_files: int
    file_bytes: int
    total_bytes: int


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
        loaded. A notebook has a kernel of its own, which may import from any directory that it names. Both
        also get the rest of the project.
    plane : Plane, optional
        The plane of the host, which tells what is already there.
    wanted : Wanted, optional
        What earlier jobs of the same code have lacked.
    history : sequence of str, optional
        The cells that the notebook has run, if the job would run again with a file that it lacks.
    most_bytes : int, optional
        The limit for the total size of the files, if they are carried to a worker that is on no host.
    standby : StandbyLimits, optional
        The limits, if the files go to a control plane. See `lakeshore.shipping.standby`.
    """

    def __init__(
        self,
        folder: Path,
        values: Iterable[Any],
        sources: Iterable[str] = (),
        *,
        kind: Literal["cell", "function", "notebook"] = "cell",
        plane: Plane | None = None,
        wanted: Wanted | None = None,
        history: Sequence[str] | None = None,
        most_bytes: int | None = None,
        standby: StandbyLimits | None = None,
    ) -> None:
        from lakeshore.planes.ssh.plane import SshDispatch  # a local plane does not need it

        self._folder = folder
        self._kind = kind
        self._standby = standby
        self._is_notebook = kind == "notebook"
        self._is_call = kind == "function"
        self._host = plane if isinstance(plane, SshDispatch) else None
        self._is_in_place = self._host is not None and self._host.runs_in(folder)
        self._is_uploaded = most_bytes is None and not self._is_in_place
        self._modest = _Limits(MODEST_FILES, FILE_BYTES, most_bytes or JOB_BYTES)
        self._limits = self._modest
        if standby is not None:
            self._limits = _Limits(standby.n_files, standby.total_bytes, standby.total_bytes)
        elif self._is_uploaded:
            self._limits = _Limits(MOST_FILES, MOST_BYTES, MOST_BYTES)
        self._wanted = wanted or Wanted()
        self._total_bytes = 0
        self._lacks_unnamed = False
        self._at = time.time()
        self._hidden = HiddenFiles(folder, excludes_any=not self._is_in_place)
        search = PathSearch(folder, self._hidden, self._limits.n_files)
        self._chooser = FileChooser(search, self._wanted, history, self._is_notebook, self._is_uploaded)
        self._links: LinkChooser | None = None
        accounts = None if standby is None else standby.accounts
        if accounts is not None and sys.platform == "linux":
            self._links = LinkChooser(folder, self._hidden, accounts, Returned(folder).results)
        self._earlier = Manifest()  # what the job gets from the shipment that this one continues
        mentions = Mentions(folder, is_provided=self._has_no_place, is_separate=self._is_notebook)
        mentions.add_values(values)
        for source in sources:
            if self._is_notebook:
                mentions.add_cell(source)
            else:
                mentions.add_source(source)
        if kind == "cell" and not (standby and standby.is_in_place):
            mentions.add_modules(visible_loaded_modules(self._hidden))
        self._collect(mentions, has_project=kind != "function")
        if kind == "function" and self._is_uploaded and not self.manifest.is_empty:
            self._list_absent()
        if standby is not None:
            self.manifest.discarded = Returned(folder).discarded()

    def _has_no_place(self, package: str) -> bool:
        """Return whether an editable package would land too far from the directory of ``--cd``."""
        if self._host is None or self._host.placement()["directory"] is None:
            return False
        return any(relative_to(self._folder, root).startswith("../../") for root in roots_of(package))

    def continued(self, values: Iterable[Any]) -> Self | None:
        """Return a shipment of what further values need in addition to this one, or None for nothing."""
        mentions = Mentions(self._folder, is_provided=self._has_no_place, is_separate=self._is_notebook)
        mentions.add_values(values)
        if not mentions.texts and not mentions.modules:
            return None
        more = copy.copy(self)
        more._chooser = self._chooser.continued()
        more._links = None if self._links is None else self._links.continued()
        more._earlier = self.manifest
        more._collect(mentions, has_project=False)
        if more.manifest.is_empty:
            return None
        return more

    def _collect(self, mentions: Mentions, *, has_project: bool) -> None:
        self.manifest = Manifest(ignores_case=self._is_uploaded and ignores_case(self._folder))
        self._sizes: dict[str, int] = {}
        self._files: dict[str, LocalFile] = {}
        self._upload: Upload | None = None
        named = self._chooser.choose(mentions)
        self.manifest.root = named.root
        self.manifest.links = named.links
        links = {}
        if self._links is not None:
            is_on_the_way = functools.partial(self._is_on_the_way, named)
            links = self._links.choose(named, self._limits.n_files, is_on_the_way)
        for name in sorted(named.files, key=lambda name: (self._size(name), name)):
            if not self._take([name], self._limits):
                self._leave(name, self.too_large)
        complete = self._take_groups(named)
        for name in sorted(named.hidden):
            if self._hidden.excludes(name):
                self._leave(name, f"it is excluded in {INCLUDE_FILE}")
            elif not self._has_file_in(name):
                self._leave(name, HIDDEN)
        for name in sorted(named.credentials):
            if not self._has(name):
                self._leave(name, _CREDENTIAL)
        for name in sorted(named.absolute):
            self._leave(name, ABSOLUTE)
        for name, module in sorted(modules_in(mentions.modules).items()):
            if name not in self._earlier.modules:
                file = module.file and relative_to(self._folder, module.file)
                self.manifest.modules[name] = SentModule(file, module.source)
        self.manifest.folders = sorted(named.folders)
        if self._is_uploaded:
            self._take_rest(named, complete & named.groups.keys(), has_project=has_project)
        if not has_project:
            self.manifest.partial = [
                name for name in sorted(named.folders - complete) if self._is_partial(name, named)
            ]
        self._read_files()
        add_links(self.manifest, links)

    @property
    def too_large(self) -> str:
        """The reason for leaving out a file or directory that exceeds a limit."""
        if self._standby is not None and self._standby.is_in_place:
            return f"no files are sent {self._standby.condition}"
        limits = self._limits
        each = ""
        if limits.file_bytes < limits.total_bytes:
            each = f"{size(limits.file_bytes)} per file and "
        condition = f", {self._standby.condition}" if self._standby and self._standby.condition else ""
        return (
            f"at most {limits.n_files:,} files can be sent with a job, up to "
            f"{each}{size(limits.total_bytes)} in total{condition}"
        )

    def _size(self, name: str) -> int:
        try:
            return os.path.getsize(f"{self._folder}/{name}")  # noqa: PTH202 - strings are faster
        except OSError:
            return 0

    def _has(self, name: str) -> bool:
        return name in self._sizes or name in self._earlier.files or self._is_linked(name)

    def _is_linked(self, name: str) -> bool:
        return self._links is not None and self._links.covers(name)

    def _has_file_in(self, folder: str) -> bool:
        return any(name.startswith(f"{folder}/") for name in self._sizes)

    def _take_groups(self, named: Choice) -> set[str]:
        """Add the directories and patterns that fit, smallest first. Return the directories they cover."""
        complete: set[str] = set()
        for group in sorted(named.groups, key=lambda group: (len(named.groups[group]), group)):
            if self._is_linked(group):
                continue
            names = named.groups[group]
            is_folder = group in named.folders
            is_on_the_way = self._is_on_the_way(named, group)
            if self._take(names, self._modest if is_on_the_way else self._limits):
                start = group if is_folder else posixpath.dirname(group.partition("*")[0])
                complete.update(folder or "." for folder in (start, *map(posixpath.dirname, names)))
            elif not is_on_the_way:
                self._leave(group, self.too_large)
        return complete

    def _is_on_the_way(self, named: Choice, group: str) -> bool:
        """Return whether a directory is only named on the way to a file, as in ``Path("data") / "a.csv"``."""
        return group in named.folders and not self._wanted.needs_all_of(group) and named.has_part_of(group)

    def _take(self, names: list[str], limits: _Limits) -> bool:
        """Add all of these files, or none of them if they exceed a limit."""
        if len(names) > limits.n_files:  # the search has cut the list off
            return False
        sizes = {name: self._size(name) for name in names if not self._has(name)}
        n_bytes = sum(sizes.values())
        if n_bytes > limits.total_bytes or max(sizes.values(), default=0) > limits.file_bytes:
            return False
        n_files = len(self._earlier.files) + len(self._sizes) + len(sizes)
        if n_files > self._limits.n_files or self._total_bytes + n_bytes > self._limits.total_bytes:
            return False
        self._sizes |= sizes
        self._total_bytes += n_bytes
        return True

    def _take_rest(self, named: Choice, complete: set[str], *, has_project: bool) -> None:
        """Add the data of the user's packages and, with `has_project`, the rest of the project."""
        manifest = self.manifest
        files = {module.file for module in manifest.modules.values() if module.file is not None}
        packages = {posixpath.dirname(file) or "." for file in files if file.endswith("__init__.py")}
        rest = Rest(self._folder, self._hidden, self._has, self._wanted.folders | complete)
        rest.add(sorted(packages))
        if not has_project:  # calls come by the thousand, and each places its files
            rest.files = {name: file for name, file in rest.files.items() if not name.endswith(".py")}
        candidates = set(rest.files)
        near = [".", *manifest.folders] if has_project else sorted(named.in_data & named.folders)
        rest.add(name for name in near if not name.startswith(".."))
        rest.add(sorted(self._wanted.folders))
        # The job must not miss any of these unnoticed, but nothing more than its name is sent.
        for name in sorted(named.in_data | named.credentials):
            rest.add_name(name)
        if is_project(self._folder):
            candidates.update(filterfalse(Boundary(self._folder).is_outside, rest.files))
        public = without_private(self._folder, list(candidates))
        room_bytes = self._limits.total_bytes - self._total_bytes
        for name in small_files({name: rest.files[name].size_bytes for name in public}):
            if rest.files[name].size_bytes <= room_bytes:
                room_bytes -= rest.files[name].size_bytes
                manifest.unnamed.append(name)
            else:
                self._lacks_unnamed = True
        self._sizes |= {name: rest.files.pop(name).size_bytes for name in manifest.unnamed}
        manifest.listed = rest.files
        manifest.unlisted = rest.unlisted
        manifest.hidden = rest.hidden
        manifest.folders = sorted({*manifest.folders, *rest.folders})

    def _list_absent(self) -> None:
        """Add the names of the project's other files, so that a call does not miss one unnoticed."""
        rest = Rest(self._folder, self._hidden, self._has)
        rest.add(["."])
        self.manifest.absent = sorted(name for name in rest.files if not name.endswith((".py", ".ipynb")))
        self.manifest.hidden = rest.hidden

    def _read_files(self) -> None:
        unnamed = set(self.manifest.unnamed)
        returned = Returned(self._folder)
        n_small_bytes = sum(n_bytes for n_bytes in self._sizes.values() if n_bytes < _INLINE_BYTES)
        inline_bytes = _INLINE_BYTES if n_small_bytes <= _INLINE_BYTES else 1
        may_grow = set(unnamed)
        if self._standby is not None:  # a job may be running in this very directory, and writing any of them
            may_grow.update(small_files(self._sizes))
        with Bar("reading", max(1, sum(self._sizes.values()))) as bar:
            for name, n_bytes in self._sizes.items():
                path = self._folder / name
                is_inline = n_bytes < inline_bytes
                bar.begin(lambda: LABEL, n_bytes)
                try:
                    name.encode()  # a manifest cannot hold a name that is not valid UTF-8
                    is_busy = name in may_grow and self._at - path.stat().st_mtime < _BUSY_SECONDS
                    file = read_file(path, keeps_data=is_inline or is_busy, progress=bar.advance)
                except (OSError, UnicodeError) as error:
                    if name not in unnamed:
                        self._leave(name, f"reading failed with {type(error).__name__}")
                    continue
                self._files[name] = file
                data = None
                if is_inline or not file.pieces:  # no content is empty
                    data = file.data or b""
                modified_at = file.modified_at
                if name in returned.results and not returned.is_unchanged(name):
                    # It has replaced what a job wrote, so it is newer even if it is a restored backup.
                    modified_at = max(modified_at, returned.results[name].origin.finished_at)
                self.manifest.files[name] = SentFile(file.content, modified_at, file.is_program, data)

    def _leave(self, name: str, reason: str) -> None:
        path = self._folder / os.path.expanduser(name)  # noqa: PTH111 - it raises no error
        size_bytes = None
        if os.path.isfile(path):  # noqa: PTH113 - as above
            size_bytes = path.stat().st_size
        self.manifest.left[name.encode(errors="replace").decode()] = LeftFile(reason, size_bytes)

    def _is_partial(self, folder: str, named: Choice) -> bool:
        """Return whether a directory has data that is not sent."""
        for entry in self._chooser.search.listings.entries(folder):
            name = posixpath.normpath(f"{folder}/{entry}")
            is_data = not is_hidden(entry) and not name.endswith((".py", ".ipynb"))
            if is_data and not self._has(name) and name not in named.folders:
                return True
        return False

    def option(self, split: Split | None) -> Option:
        """Return the job's ``files`` option, and add the content that it refers to to `split`."""
        if self._upload is None:
            manifest = self.manifest
            if self._is_in_place:  # the job uses the files where they are
                manifest = Manifest(modules=manifest.modules)
            on_host = self._on_host(manifest)
            if self._host is not None:
                sent = (file for name, file in manifest.files.items() if name not in on_host)
                self._host.confirm_files(sum(size_of(file.content) for file in sent))
            self._upload = Upload(manifest, self._files, on_host)
            if self._is_uploaded:
                contents = {name: each for name, each in self._contents().items() if name not in on_host}
                host = "the host" if self._host is None else self._host.host
                if self._standby is not None:
                    host = "the control plane"
                announce(self._folder, contents, host, is_call=self._is_call)
        if split is not None:
            split.parts |= self._upload.parts
        return self._upload.option

    def _on_host(self, manifest: Manifest) -> set[str]:
        """Return the files that the job's directory seems to have already, if that saves much time."""
        if self._host is None or self._total_bytes <= FILE_BYTES:
            return set()
        spare = self._wanted.uploads.union(manifest.unnamed)
        versions = {
            name: (size_of(file.content), file.modified_at)
            for name, file in manifest.files.items()
            if file.data is None and name not in spare
        }
        return self._host.matching_files(self._folder, versions)

    def standby_option(self) -> Standby:
        """Return the job's ``standby`` option."""
        return option_for(str(self._folder), self._kind)

    def own_workers_option(self) -> FileOptions:
        """Return the job's option ``own_workers``, if it has one."""
        if self._standby is None or not self._standby.has_own_workers:
            return FileOptions()
        reasons = {left.reason for left in self.manifest.left.values()}
        lacks_files = self._lacks_unnamed or self.manifest.unlisted or self.too_large in reasons
        return FileOptions(own_workers="needed" if lacks_files and self._standby.is_in_place else "present")

    def content(self, name: str) -> bytes:
        """Return the bytes of one of the manifest's files."""
        file = self._files[name]
        return b"".join(map(file.piece, range(len(file.pieces))))

    def _contents(self) -> dict[str, str]:
        """Return the content name of each file and module by its relative path."""
        contents = {name: file.content for name, file in self.manifest.files.items()}
        for module in self.manifest.modules.values():
            if module.file is not None:
                contents[module.file] = name_of(Source.of(module.source))
        return contents

    def identity(self) -> SentFiles:
        """Return what tells whether a later shipment has the same files and modules."""
        manifest = self.manifest
        files = ({} if self._links is None else self._links.versions) | self._contents()
        modules = {module.file for module in manifest.modules.values()}
        unnamed = {name: "" for name in (*manifest.listed, *manifest.unlisted) if name not in modules}
        for name in manifest.unnamed:
            if name in files and name not in modules:
                unnamed[name] = files.pop(name)
        return SentFiles(at=self._at, files=files, unnamed=unnamed)


# Turn a job's files into content, such that an edit changes little of it. The content store sends only what
# the host lacks, and resumes. A large file therefore becomes several pieces. Small files are bundled, which
# saves a request for each. Whether a bundle ends with a file depends only on that file, so adding, removing
# or editing one leaves the other bundles as they are. The list of very many files is divided into tables in
# the same way.


class Upload:
    """The content of a manifest's files, except for those that are `on_host`.

    Attributes
    ----------
    option : Option
        The job's ``files`` option.
    parts : dict
        The content that the option refers to.
    """

    def __init__(self, manifest: Manifest, local: Mapping[str, LocalFile], on_host: Set[str]) -> None:
        self.parts: dict[str, Part] = {}
        self._local = local
        self._files = dict(sorted(manifest.files.items()))
        small = []
        for name, file in self._files.items():
            if name in on_host:
                self._set_pieces(name, [])
            elif file.data is None and len(local[name].pieces) > 1:
                self._add_large(name)
            elif file.data is None:
                small.append(name)
        self._add_small(small)
        stored = dataclasses.replace(manifest, files=self._files)
        if len(self._files) > _MANY_FILES:
            stored.files = {}
            stored.tables = list(map(self._add_table, _runs(self._files, lambda _: 1 / _MANY_FILES)))
        packed = stored.packed()
        self.option: Option = packed
        if len(packed) >= _IN_ENVELOPE_BYTES:
            self.option = self._add_bytes(packed)

    def _set_pieces(self, name: str, pieces: list[Piece]) -> None:
        self._files[name] = self._files[name]._replace(data=None, pieces=pieces)

    def _add_large(self, name: str) -> None:
        file = self._local[name]
        for index, content in enumerate(file.pieces):
            read = functools.partial(map, file.piece, [index])
            self.parts[content] = Part(Source(size_of(content), read), LABEL)
        self._set_pieces(name, [Piece(content, 0, size_of(content)) for content in file.pieces])

    def _add_small(self, names: list[str]) -> None:
        counts = Counter(map(_top_of, names))

        def chance(name: str) -> float:
            is_data_set = counts[_top_of(name)] > _MANY_FILES
            average_bytes = _DATA_SET_BUNDLE_BYTES if is_data_set else _BUNDLE_BYTES
            return size_of(self._local[name].content) / average_bytes

        for bundle in _runs(names, chance):
            self._add_bundle(bundle)

    def _add_bundle(self, names: list[str]) -> None:
        members = [self._local[name] for name in names]
        sizes = [size_of(file.content) for file in members]
        # One buffer, since the content store makes a request for each.
        source = Source(sum(sizes), lambda: [b"".join(file.piece(0) for file in members)])
        content = _bundle_name(members)
        self.parts[content] = Part(source, LABEL)
        start = 0
        for name, n_bytes in zip(names, sizes, strict=True):
            self._set_pieces(name, [Piece(content, start, start + n_bytes)])
            start += n_bytes

    def _add_table(self, names: list[str]) -> str:
        return self._add_bytes(Manifest(files={name: self._files[name] for name in names}).packed())

    def _add_bytes(self, data: bytes) -> str:
        source = Source.of(data)
        content = name_of(source)
        self.parts[content] = Part(source, LABEL)
        return content


def _bundle_name(members: list[LocalFile]) -> str:
    """Return the content name of a bundle. Raise `ContentError` if a member has changed since it was read."""
    if len(members) == 1:
        return members[0].content
    key = short_id(*(file.content for file in members))
    if key not in _bundle_names:
        pieces = [file.piece(0) for file in members]
        for file, piece in zip(members, pieces, strict=True):
            if name_of(Source.of(piece)) != file.content:
                raise ContentError(f"{file.path} changed while it was being sent. Submit again.")
        return remember(_bundle_names, key, name_of(Source.of(b"".join(pieces))), most=MOST_FILES)
    return _bundle_names[key]


def _top_of(name: str) -> str:
    return name.lstrip("./").partition("/")[0]


def _runs(names: Iterable[str], chance: Callable[[str], float]) -> Iterator[list[str]]:
    """Divide names into lists. Each name ends its list with a `chance`, but always with the same outcome."""
    run = []
    for name in names:
        run.append(name)
        if int(short_id(name), 16) < chance(name) * 2**64:
            yield run
            run = []
    if run:
        yield run
