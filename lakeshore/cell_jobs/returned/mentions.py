"""Find the pending files that a statement names. C code and programs open files without telling Python."""

# ruff: noqa: PTH111, PTH112, PTH113, PTH118, PTH207 - unlike `pathlib`, `os.path` accepts any string

from __future__ import annotations

import fnmatch
import glob
import inspect
import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from pathlib import Path
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import bytecode, effects, modules, parsing
from lakeshore.analysis.object_graph import is_text
from lakeshore.shipping.returned import real_place
from lakeshore.tracking.places import possible_paths

_MOST_VALUES: Final = 2000
_MOST_FOLDERS: Final = 20
_FIELD: Final = re.compile(r"\{[^{}/]*\}|%\d*[sd]|\$\w+")
_READS_NOTHING: Final = re.compile(r"\s*(ls|rm)\s[^;&|`$]*")
"""A shell command that should not cause a download."""


class Named(NamedTuple):
    """The files that are named individually, and those in a directory or pattern that is named."""

    certain: set[str]
    likely: set[str]


def texts_of(code: CodeType, namespace: Mapping[str, Any]) -> set[str]:
    """Return the strings that a statement may pass to C code or a program.

    Unlike a `Search`, this follows only the keys and attributes that the code names. Otherwise `cfg.lr` would
    download every file whose path is in `cfg`.
    """
    texts = set(bytecode.string_literals(code))
    names = set(effects.effects_of(code).loads)
    if "get_ipython" in names:
        if "lakeshore" in texts or any(map(_READS_NOTHING.fullmatch, texts)):
            return set()
        names = names.union(*map(parsing.WORD.findall, texts))
    if names:  # a comprehension or a lambda is inner code, but a definition loads nothing
        names |= bytecode.globals_read(code)
    values = [namespace[name] for name in names if name in namespace]
    attributes = {*bytecode.identifiers(code), *names}
    if all(map(_is_standard, values)):  # its uses of files are seen as they happen
        return set()
    seen = set()
    for value in islice(values, _MOST_VALUES):  # the list grows
        if id(value) in seen:
            continue
        seen.add(id(value))
        if is_text(value):
            texts.add(str(value))
        elif type(value) is not FunctionType:
            values += _parts(value, attributes | texts)
        elif value.__globals__ is namespace or modules.is_own(sys.modules.get(value.__module__)):
            texts |= bytecode.string_literals(value.__code__)
            attributes |= bytecode.identifiers(value.__code__)
            values += [value.__globals__.get(name) for name in bytecode.globals_read(value.__code__)]
            values += value.__defaults__ or ()
    return texts


def _is_standard(value: object) -> bool:
    """Return whether a value is plain data, or a module, class or function of the standard library."""
    if type(value) is ModuleType:
        module = modules.namespace_of(value).get("__name__")
    elif type(value) in (FunctionType, BuiltinFunctionType, MethodType) or issubclass(type(value), type):
        module = value.__module__
    else:
        module = getattr(type(value), "__module__", "")
    return str(module).partition(".")[0] in sys.stdlib_module_names


def _parts(value: Any, keys: set[str]) -> list[Any]:
    """Return the paths in a list, or the items and attributes that the code names, as in ``cfg.out``."""
    if type(value) in (list, tuple, set):
        return list(filter(is_text, islice(value, _MOST_VALUES)))
    if issubclass(type(value), dict):
        return [dict.get(value, key) for key in keys if dict.__contains__(value, key)]
    found = (inspect.getattr_static(value, key, None) for key in keys if key.isidentifier())
    return [part for part in found if part is not None]


def files_named(texts: set[str], files: Collection[str]) -> Named:
    """Return those of the files that strings name, alone or joined, or in a script that they name."""
    words = _words(texts)
    words |= _words(_texts_of_scripts(words))
    named = Named(set(), set())
    if not words:
        return named
    here = str(Path.cwd())
    folders = [here]
    for folder in islice(folders, _MOST_FOLDERS):  # the list grows
        is_on_the_way = folder == here
        for word in sorted(words):
            path = os.path.normpath(os.path.join(folder, word))
            if "*" in word or "?" in word:
                pattern = os.path.normpath(os.path.join(glob.escape(folder), word))
                named.likely.update(_matching(pattern, files))
                is_on_the_way = is_on_the_way or any(glob.iglob(pattern))
            elif os.path.lexists(path) and not Path(folder).is_relative_to(path):
                is_on_the_way |= path.startswith(folder + os.sep)
                if real_place(path) in files:
                    named.certain.add(real_place(path))
                elif os.path.isdir(path) and os.path.realpath(path) not in folders:
                    folders.append(os.path.realpath(path))
        if not is_on_the_way:  # as "out" is in Path("out") / "scores.csv"
            named.likely.update(path for path in files if path.startswith(folder + os.sep))
    return named


def _matching(pattern: str, files: Collection[str]) -> list[str]:
    """Return the files that a pattern matches, and those in the directories that it matches."""
    if "**" in pattern:  # in `fnmatch`, a single star also matches slashes
        return fnmatch.filter(files, pattern.replace(f"**{os.sep}", "*"))
    depth = len(pattern.split(os.sep))  # noqa: PTH206 - strings are faster
    starts = {path: os.sep.join(path.split(os.sep)[:depth]) for path in files}  # noqa: PTH206 - as above
    return [path for path, start in starts.items() if fnmatch.fnmatch(start, pattern)]


def _words(texts: Iterable[str]) -> set[str]:
    """Return the possible paths in strings, which may be commands or queries. A field becomes a wildcard."""
    words = set()
    for word in possible_paths(texts):
        if any(map(str.isalnum, word)):
            path = os.path.expanduser(_FIELD.sub("*", word))
            words |= {path, path.lstrip("/")}  # as in f"{folder}/train.csv"
    return {word for word in words if word.strip("*?/")}


def _texts_of_scripts(words: set[str]) -> Iterator[str]:
    for word in words:
        if word.endswith(".py") and os.path.isfile(word):
            code = parsing.compile_source(Path(word).read_bytes())
            if code is not None:
                yield from bytecode.string_literals(code)
