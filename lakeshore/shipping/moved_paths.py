"""Translate absolute paths between the machine that submits a job and the host that runs it."""

from __future__ import annotations

import functools
import os
import re
import sys
from collections.abc import Collection, Mapping
from contextvars import ContextVar
from pathlib import PurePath
from types import FunctionType, MappingProxyType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.modules import namespace_of
from lakeshore.analysis.parts import held_by, is_of_the_process
from lakeshore.analysis.search import Search

_TOO_HIGH: Final = re.compile(r"/[^/]*|/(home|Users)/[^/]+")
"""A home directory is no project, and under a directory such as /content, a string may be part of a URL."""


@functools.lru_cache(maxsize=64)
def pattern_of(*folders: str) -> re.Pattern[str]:
    """Return the pattern of the paths in any of the directories, also within a command line or a URL."""
    choices = "|".join(map(re.escape, sorted(folders, key=len, reverse=True)))
    start = r"(?:(?<![^\s'\"=:,;(<>|])|(?<=://)|(?<=:///))"
    return re.compile(rf"{start}(?P<folder>{choices})(?P<rest>/[^\s'\":,;]*|(?![^\s'\":,;)]))", re.ASCII)


class Move(NamedTuple):
    """The directory that a job was submitted from, and its counterpart on the host.

    Attributes
    ----------
    root : str
        The top of the project, relative to both.
    is_users : bool
        Whether `new` is the user's own directory, whose parents are no counterparts of anything.
    links : mapping
        See `AbsolutePaths`.
    """

    old: str
    new: str
    root: str = "."
    is_users: bool = False
    links: Mapping[str, str] = MappingProxyType({})

    def to_host(self, text: str) -> str:
        """Return a string in which the project's paths are those on the host."""
        old_root = _top(self.old, self.root)
        if old_root == os.sep or not (old_root in text or any(map(text.__contains__, self.links))):
            return text
        # The host's directory may be inside the submitter's, if both are in a home directory.
        return pattern_of(self.new, self.old, old_root, *self.links).sub(self._match_to_host, text)

    def _match_to_host(self, match: re.Match[str]) -> str:
        if match["folder"] == self.new:
            return match[0]
        relative = self.links.get(match["folder"], self.root)
        new = self.new if match["folder"] == self.old else _top(self.new, relative)
        first = "/".join(match["rest"].split("/")[:2])
        if not os.path.lexists(new + first):  # the project has no such entry
            is_only_on_host = os.path.lexists(os.path.expanduser(match["folder"] + first))  # noqa: PTH111 - it raises no error
            # Under a directory such as /content or /data, a string may well be part of a URL.
            may_be_text = match["folder"].rfind(os.sep) == 0 and "." not in match["rest"]
            if is_only_on_host or may_be_text:
                return match[0]
        return new + match["rest"]

    def replaces(self, original: str, counterpart: str) -> bool:
        """Return whether a path that a module may have derived from ``__file__`` moves with that module."""
        return not self.is_users and not os.path.lexists(original)

    def to_submitter(self, text: str) -> str:
        """Return a string in which the paths in the job's directory are those on the submitter's machine."""
        new = self.new
        old = self.old
        if not self.is_users and new.endswith(old):  # the submitter's whole path is repeated on the host
            new = new.removesuffix(old)
            old = ""
        if new not in text or new == os.sep:
            return text
        return pattern_of(new).sub(lambda match: old + match["rest"] or os.sep, text)


@functools.lru_cache(maxsize=64)
def _top(folder: str, root: str) -> str:
    return os.path.normpath(PurePath(folder, root))


moved: ContextVar[Move | None] = ContextVar("lakeshore_moved", default=None)
"""The move of the running job, if it is on the host of an agent."""


def relocate(fn: object, modules: Collection[str], move: Move) -> None:
    """Move the paths that the copies of `modules` in a function have derived from ``__file__``."""
    if not modules:
        return
    # No limit is needed, since all of these objects have just been unpickled, which takes longer.
    for kind, objects in Search(code=_parts_of_copy, skips=is_of_the_process).by_class([fn]):
        for names in objects if kind is dict else ():
            if _module_name(names) in modules and not _is_imported(names):
                _move_globals(names, move)


def _parts_of_copy(definition: Any) -> list[Any]:
    if _is_imported(definition):
        return []
    if issubclass(type(definition), ModuleType):
        return [namespace_of(definition)]
    names = definition.__globals__ if type(definition) is FunctionType else None
    return [names, *held_by(definition)]


def _module_name(obj: Any) -> str | None:
    """Return the name of the module if an object looks like the globals of one."""
    if type(obj) is not dict:
        return None
    name = obj.get("__name__")
    return name if type(name) is str else None


def _is_imported(obj: Any) -> bool:
    """Return whether an object belongs to a module of this process, rather than to the job's pickle."""
    if issubclass(type(obj), type):
        return namespace_of(sys.modules.get(obj.__module__)).get(obj.__name__) is obj
    if type(obj) is FunctionType:
        obj = obj.__globals__
    elif issubclass(type(obj), ModuleType):
        obj = namespace_of(obj)
    name = _module_name(obj)
    return name is not None and namespace_of(sys.modules.get(name)) is obj


def _top_of_module(names: Any, move: Move) -> str | None:
    """Return the highest directory that a module may start from, as in ``Path(__file__).parents[2]``."""
    file = names.get("__file__")
    if type(file) is not str:
        return None
    original = PurePath(move.to_submitter(file))  # the loader may have moved it already
    parents = original.parents[: names["__name__"].count(".") + 2]
    return next((str(path) for path in reversed(parents) if not _TOO_HIGH.fullmatch(str(path))), None)


def _move_globals(names: Any, move: Move) -> None:
    top = _top_of_module(names, move)
    for name, value in list(names.items()):
        if type(value) is not str and not issubclass(type(value), PurePath):
            continue
        is_inside = f"{value}{os.sep}".startswith(f"{move.old}{os.sep}")
        is_near = top is not None and f"{value}{os.sep}".startswith(f"{top}{os.sep}")
        if not (is_inside or is_near or name == "__file__"):
            continue
        path = os.path.normpath(PurePath(move.new, os.path.relpath(value, move.old)))
        if is_inside or name == "__file__" or move.replaces(str(value), path):
            if str(value).endswith(os.sep):  # code may append a file name to it
                path += os.sep
            names[name] = type(value)(path)
