"""Turn a job's files into content, such that an edit changes little of it.

The content store sends only what the host lacks, and resumes. A large file therefore becomes several pieces.
Small files are bundled, which saves a request for each. Whether a bundle ends with a file depends only on
that file, so adding, removing or editing one leaves the other bundles as they are. The list of very many
files is divided into tables in the same way.
"""

from __future__ import annotations

import dataclasses
import functools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from typing import Final

from lakeshore.base.caching import remember
from lakeshore.errors import ContentError
from lakeshore.planes.place import short_id
from lakeshore.shipping.file_versions import LocalFile
from lakeshore.shipping.manifest import MOST_FILES, Manifest, Option, Piece
from lakeshore.wire.content import Label, Part, name_of, size_of
from lakeshore.wire.large import Source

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
