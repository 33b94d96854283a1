"""Find the files to which an object may write its state when it is closed, flushed or dropped.

A *writer* has an index, an offset or pending data, and an *ending* such as ``close`` that stores them. No
list of classes is involved: the code of the ending shows whether it writes, and which attributes it uses.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import io
import os
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path, PurePath
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import bytecode
from lakeshore.analysis.modules import is_users_definition
from lakeshore.analysis.parts import attributes_of_class, closure_of, slots_of
from lakeshore.base.integrations.libraries import attributes_of
from lakeshore.cells.resume.files import paths

_ENDINGS: Final = ("__del__", "__exit__", "close", "flush", "sync")
_WRITING: Final = re.compile(
    r"write(?!r\b|able)|dump|save|store|persist|export|commit|\bto_|tofile|\bsync\b|open\b|seek"
    r"|truncate|remove|unlink|rmtree|rename|replace|copy(file|2)|move"
)
"""The names of the calls that may change a file."""
_CLOSED: Final = ("closed", "_closed", "close_called")
_FILE_NAME: Final = re.compile(r"[\w./~-]*\.\w{1,8}")
_KEY: Final = re.compile(r"(?=[\w-]*\d)[\w-]{20,}[^/]*$")
"""A string that may be a credential, which must not be stored as the path of a missing file."""
_PATH: Final = re.compile(r"(?![rwaxbt+]{1,3}$)[^\0-\x1f]{1,1024}")
"""A string that may be a path, unlike a mode of `open`."""
_DEEPEST: Final = 4
_descriptor_of: Final = io.FileIO.fileno
"""Unlike the method of an observed file, this does not count as a use by the cell."""


class _Methods(NamedTuple):
    """What some methods of a class use, with the methods and helpers that they call.

    Attributes
    ----------
    chains : set of tuple
        The attributes that they read, such as ``("config", "path")`` for ``self.config.path``.
    values : list
        Their string literals, and the globals and class attributes that they read.
    """

    names: set[str]
    chains: set[tuple[str, ...]]
    values: list[Any]


_Reader = Callable[[type, tuple[str, ...]], _Methods]


def may_write(kind: type) -> bool:
    """Return whether a class has an ending that writes, or that calls the method of a part."""
    code = _methods_of(kind, _ENDINGS)
    delegates = any(len(chain) > 1 for chain in code.chains)
    return kind is io.FileIO or delegates or bool(_WRITING.search(" ".join(code.names)))


def among(objects: Iterable[Any]) -> list[tuple[Any, set[str]]]:
    """Return the writers among some objects, each with its paths. These need not exist."""
    is_candidate: Callable[[Any], bool] = functools.cache(may_write)
    methods_of = functools.cache(_methods_of)  # no longer, since a cell may change a class or a global
    found = ((obj, _files_of(obj, methods_of)) for obj in objects if is_candidate(type(obj)))
    return [(obj, files) for obj, files in found if files is not None]


def _methods_of(kind: type, names: tuple[str, ...]) -> _Methods:
    def members(names: Any) -> list[Any]:
        return [own[name] for own in map(attributes_of_class, kind.__mro__) for name in own.keys() & names]

    found = _Methods(set(), set(), [])
    seen = set()
    waiting = members(names)
    while waiting:
        value = waiting.pop()
        if type(value) in (FunctionType, property, staticmethod, classmethod):
            value = inspect.unwrap(getattr(value, "fget", value))
        if type(value) is not FunctionType:
            found.values.append(value)
        elif value not in seen:
            seen.add(value)
            chains = set(_chains_in(value))
            found.names.update(bytecode.identifiers(value.__code__))
            found.chains.update(chains)
            waiting += [*members({chain[0] for chain in chains if chain}), *_constants_of(value)]
    return found


def _chains_in(function: FunctionType) -> Iterator[tuple[str, ...]]:
    """Yield the attributes that a function reads from its parameters, any of which may be the object."""
    parameters = bytecode.named_parameters(function.__code__)
    for code in bytecode.all_codes(function.__code__):
        yield from (
            read.name.attributes for read in bytecode.reads_in(code) if read.name.variable in parameters
        )


def _constants_of(function: FunctionType) -> Iterator[Any]:
    """Yield what a function uses besides its arguments, apart from the functions of other libraries."""
    yield from closure_of(function).values()
    literals = bytecode.string_literals(function.__code__)
    yield from literals if is_users_definition(function) else filter(_FILE_NAME.fullmatch, literals)
    for code in bytecode.all_codes(function.__code__):
        for variable, *attributes in bytecode.dotted_reads(code):
            value: Any = function.__globals__.get(variable)
            while attributes and type(value) is ModuleType:
                value = vars(value).get(attributes.pop(0))
            is_function = type(value) is FunctionType
            if not is_function or value.__globals__ is function.__globals__ or is_users_definition(value):
                yield value


def _used_by(
    obj: object, methods: tuple[str, ...], names: set[str], methods_of: _Reader, depth: int
) -> list[Any]:
    """Return the values that some methods use, also through the object's parts. Add to their `names`."""
    code = methods_of(type(obj), methods)
    names |= code.names
    values = list(code.values)
    for chain in code.chains if depth else ():
        value = obj
        for name in chain:
            attributes = attributes_of(value) or slots_of(value)
            if name not in attributes:
                values += [] if value is obj else _used_by(value, (name,), names, methods_of, depth - 1)
                break
            value = attributes[name]
            values.append(value)
    keys = [each for each in code.values if type(each) is str]
    return values + [each[key] for each in values if type(each) is dict for key in keys if key in each]


def _files_of(obj: Any, methods_of: _Reader) -> set[str] | None:
    if type(obj) is io.FileIO:
        return {paths.path_of(_descriptor_of(obj))} if _can_overwrite(obj) and _has_offset(obj) else None
    if any(attributes_of(obj).get(name) is True for name in _CLOSED):
        return None
    names: set[str] = set()
    values = _used_by(obj, _ENDINGS, names, methods_of, _DEEPEST)
    if not _WRITING.search(" ".join(names)):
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
    suffixes = [text for text in texts if text[0] in "._-" and _FILE_NAME.fullmatch(text)]
    stems = texts | {os.path.splitext(text)[0] for text in texts}  # noqa: PTH122 - it keeps the spelling
    names = texts | {stem + suffix for stem in stems for suffix in suffixes}
    folders = filter(os.path.isdir, texts)
    names |= {f"{folder}{os.sep}{name.lstrip(os.sep)}" for folder in folders for name in names}
    return {name for name in names if not _KEY.search(name) or os.path.lexists(name)}
