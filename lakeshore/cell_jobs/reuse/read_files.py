"""Record the files from which a variable may have been computed, and compare two such records."""

from __future__ import annotations

import functools
import os
import re
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from lakeshore.shipping import configurations
from lakeshore.shipping.hidden import HiddenFiles
from lakeshore.shipping.named_paths import PathSearch
from lakeshore.tracking import accesses
from lakeshore.tracking.stamps import Stamp, stamp_of

_MOST_TEXTS: Final = 500
_MOST_FILES: Final = 1000
_MOST_LISTS: Final = 10
_HASHED_BYTES: Final = 1 << 30
"""How much of a variable's files is hashed for a job. The others are compared by their sizes and times."""
_ENDING: Final = re.compile(r"([_-][\w-]*)?(\.[a-z]\w{1,11})+")
"""The end of a computed file name, as in ``f"{name}.h5"``."""
Outputs = Callable[[], Collection[str]]
"""Returns the files that an earlier job has written."""


class FileSet(NamedTuple):
    """The stamps of some files, by path. Unless it `is_certain` that they were read, a string names them."""

    stamps: Mapping[str, Stamp | None]
    is_certain: bool


def named_files(texts: Collection[str]) -> dict[str, list[str]]:
    """Return the files that strings may name, by the file, directory or pattern that is named."""
    candidates = {text for text in texts if text.strip("./")}
    if not candidates:
        return {}
    # Data may have many strings, of which those with a separator are most likely paths.
    ranked = sorted(candidates, key=lambda text: ("." not in text and "/" not in text, text))
    chosen = set(ranked[:_MOST_TEXTS])
    roots = {text for text in chosen if text.startswith(("/", "~/")) and text.count("/") > 1}
    found = _search(Path.cwd(), chosen)
    for root in sorted(roots):
        path = Path(os.path.expanduser(root))  # noqa: PTH111 - `pathlib` raises for an unknown user
        folder = next(each for each in path.parents if os.path.isdir(each))  # noqa: PTH112 - as above
        if accesses.is_users_file(str(path)) and not Path.cwd().is_relative_to(path):
            found |= _search(folder, {*chosen, str(path.relative_to(folder))} - roots)
    return found


def files_listed_in(read: Collection[str]) -> dict[str, list[str]]:
    """Return the `named_files` of the configurations and lists of files among those that were read."""
    if len(read) > _MOST_LISTS:
        read = list(filter(configurations.is_configuration, read))[:_MOST_LISTS]
    texts = (configurations.paths_in(Path(path)) for path in read)
    return named_files(set[str]().union(*texts))


def _search(folder: Path, texts: set[str]) -> dict[str, list[str]]:
    search = PathSearch(folder, HiddenFiles(folder))
    search.add(texts)
    known = [
        *search.found.files,
        *(name for group in search.found.files_by_group().values() for name in group),
    ]
    # If the start of a name cannot be told, any file with that ending may be meant.
    endings = (text for text in texts if _ENDING.fullmatch(text))
    search.add({f"*{ending}" for ending in endings if not any(name.endswith(ending) for name in known)})
    groups = {name: [name] for name in search.found.files} | search.found.files_by_group()
    return {
        os.path.normpath(folder / name): [os.path.normpath(folder / each) for each in files[:_MOST_FILES]]
        for name, files in groups.items()
    }


def stamps_before(paths: Iterable[str], started_ns: int) -> dict[str, Stamp | None]:
    """Return the stamps of the files that a statement has not written, given the time of its start."""
    stamps: dict[str, Stamp | None] = {}
    for path in paths:
        stamp = stamp_of(path)
        if stamp is not None and not started_ns <= (stamp.modified_ns or 0) <= time.time_ns():
            stamps[path] = stamp
    return stamps


def to_stored(sets: Mapping[str, FileSet], *, hashes: bool) -> dict[str, list[Any]]:
    """Return `VariableIdentity.files`. Files are hashed only now, since a plain cell should not wait."""
    room = _HASHED_BYTES if hashes else -1
    stored: dict[str, list[Any]] = {}
    for key, files in sorted(sets.items()):
        stamps = {}
        for path, stamp in files.stamps.items():
            if stamp is not None and stamp.digest is None and stamp.size_bytes <= room:
                room -= stamp.size_bytes
                stamp = _with_digest(path, stamp)
            stamps[path] = list(stamp or ())
        stored[key] = [stamps, files.is_certain]
    return stored


@functools.lru_cache(maxsize=16 * _MOST_FILES)
def _with_digest(path: str, stamp: Stamp) -> Stamp:
    now = stamp_of(path, hashed_bytes=stamp.size_bytes)
    return now if now is not None and now.has_size_and_time_of(stamp) else stamp


def differing_files(
    old: Mapping[str, list[Any]], new: Mapping[str, list[Any]], outputs: Outputs
) -> Literal["read", "named"] | None:
    """Compare two results of `to_stored`. Return whether a file differs that was read, or one that is named.

    A name may as well be that of the directory for the job's `outputs`, so those count only if it was read.
    """
    found: Literal["named"] | None = None
    all_old = _all_stamps(old)
    all_new = _all_stamps(new)
    for key in old.keys() & new.keys():
        was, was_certain = old[key]
        now, is_certain = new[key]
        # A library that has cached a file's content no longer opens it, so only its name has recorded it.
        was = {path: all_old[path] for path in now.keys() & all_old.keys()} | was
        now = {path: all_new[path] for path in was.keys() & all_new.keys()} | now
        paths = {path for path in was.keys() | now.keys() if not _is_same(was.get(path), now.get(path))}
        if paths and was_certain and is_certain:
            return "read"
        if paths and (was_certain or is_certain or paths.difference(outputs())):
            found = "named"
    return found


def _all_stamps(files: Mapping[str, list[Any]]) -> dict[str, list[Any]]:
    return {path: stamp for stamps, _ in files.values() for path, stamp in stamps.items()}


def _is_same(old: list[Any] | None, new: list[Any] | None) -> bool:
    if not old or not new:
        return old == new
    was = Stamp(*old)
    now = Stamp(*new)
    if was.digest is not None and now.digest is not None:
        return was.digest == now.digest
    return was.has_size_and_time_of(now)
