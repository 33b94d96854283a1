"""Find the files to which an object may write its state when it is closed, flushed or dropped.

A *writer* has an index, an offset or pending data, and an *ending* such as ``close`` that stores them. No
list of classes is involved: the code of the ending shows whether it writes, and which attributes it uses.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import re
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path, PurePath
from types import FunctionType
from typing import Any, Final

from lakeshore.analysis.endings import FILE_NAME, WRITING, Reader, read_methods, written_with
from lakeshore.analysis.parts import held_by, is_of_the_process
from lakeshore.analysis.search import Search
from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.cells.resume.files import paths

_ENDINGS: Final = ("__del__", "__exit__", "close", "flush", "sync")
_APPENDING: Final = ("a", "ab", "at", "a+", "a+b", "ab+")
_CLOSED: Final = ("closed", "_closed", "close_called")
_PATH: Final = re.compile(r"(?![rwaxbt+]{1,3}$)[^\0-\x1f]{1,1024}")
"""A string that may be a path, unlike a mode of `open`."""
_descriptor_of: Final = io.FileIO.fileno
"""Unlike the method of an observed file, this does not count as a use by the cell."""


def may_write(kind: type) -> bool:
    """Return whether a class has an ending that writes, or that calls the method of a part."""
    code = read_methods(kind, _ENDINGS)
    delegates = any(len(chain) > 1 for chain in code.chains)
    return kind is io.FileIO or delegates or bool(WRITING.search(" ".join(code.names)))


def among(objects: Iterable[Any]) -> list[tuple[Any, set[str]]]:
    """Return the writers among some objects, each with its paths. These need not exist."""
    is_candidate: Callable[[Any], bool] = functools.cache(may_write)
    methods_of = functools.cache(read_methods)  # no longer, since a cell may change a class or a global
    found = ((obj, _files_of(obj, methods_of)) for obj in objects if is_candidate(type(obj)))
    return [(obj, files) for obj, files in found if files is not None]


def within(values: Iterable[Any], without: Iterable[Any]) -> list[tuple[Any, set[str]]]:
    """Return the writers that some values contain, as `among` does. The search skips the other objects."""
    search = Search(
        code=lambda each: held_by(each) if type(each) is FunctionType else [],
        skips=is_of_the_process,
        without=without,
    )
    return among(search.through(values))


def appends(writer: object) -> bool:
    """Return whether an ending of the user's opens a file to append, so that it must not run twice."""
    constants = read_methods(type(writer), _ENDINGS).values
    return any(type(each) is str and each in _APPENDING for each in constants)


def _files_of(obj: Any, methods_of: Reader) -> set[str] | None:
    if type(obj) is io.FileIO:
        return {paths.path_of(_descriptor_of(obj))} if _can_overwrite(obj) and _has_offset(obj) else None
    if any(attributes_of(obj).get(name) is True for name in _CLOSED):
        return None
    values = written_with(obj, _ENDINGS, methods_of)
    if values is None:
        return None
    handles = filter(_can_overwrite, map(_raw_of, values))
    files = {paths.path_of(_descriptor_of(raw)) for raw in handles} | _paths_among(values)
    if any(map(os.path.isfile, files)):  # that may be the index of another file, which only other methods use
        files.update(filter(os.path.isfile, _texts_among(attributes_of(obj).values())))
    return files


def _has_offset(raw: io.FileIO) -> bool:
    """Return whether a bare stream depends on the content. One that only appends continues at the new end."""
    if raw.readable():  # other code usually fills a temporary file through its name
        path = Path(str(raw.name))
        is_temporary = (
            path.name.startswith(tempfile.gettempprefix()) or str(path.parent) == tempfile.gettempdir()
        )
        return raw.tell() > 0 or not is_temporary
    return raw.tell() < os.fstat(_descriptor_of(raw)).st_size


def _raw_of(value: Any) -> Any:
    with contextlib.suppress(ValueError):  # it is detached
        value = value.buffer if type(value) is io.TextIOWrapper else value
        return value.raw if type(value) in (io.BufferedWriter, io.BufferedRandom) else value


def _can_overwrite(raw: Any) -> bool:
    is_open = type(raw) is io.FileIO and not raw.closed
    return is_open and raw.writable() and raw.seekable() and "a" not in raw.mode


def _texts_among(values: Iterable[Any]) -> set[str]:
    given = (each for each in values if issubclass(type(each), (str, bytes, PurePath)))
    return set(filter(_PATH.fullmatch, map(os.fsdecode, given)))


def _paths_among(values: list[Any]) -> set[str]:
    """Return the paths that code may build from strings, as in ``folder / f"{stem}.json"``."""
    texts = _texts_among(values)
    suffixes = [text for text in texts if text[0] in "._-" and FILE_NAME.fullmatch(text)]
    stems = texts | {os.path.splitext(text)[0] for text in texts}  # noqa: PTH122 - it keeps the spelling
    names = texts | {stem + suffix for stem in stems for suffix in suffixes}
    folders = filter(os.path.isdir, texts)
    names |= {f"{folder}{os.sep}{name.lstrip(os.sep)}" for folder in folders for name in names}
    return {name for name in names if not _may_be_credential(name) or os.path.lexists(name)}


def _may_be_credential(path: str) -> bool:
    """Return whether a string must not be stored as the path of a missing file."""
    stem = path.rpartition(os.sep)[2].partition(".")[0]
    return is_possible_credential("", path) or is_possible_credential("", stem)
