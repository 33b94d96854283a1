"""Let Python's functions on a host find a file under any spelling, as they do on the user's Mac.

The replacements stay in place, beneath those of `lakeshore.tracking` and of the kernel's guard. Audit events
have the stored spelling, so a file has one name for reuse, for snapshots and on its way back.
"""

# ruff: noqa: PTH113, PTH118, PTH119, PTH120, PTH211 - unlike `pathlib`, `os.path` accepts any string

from __future__ import annotations

import contextlib
import functools
import glob
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import accumulate, filterfalse
from pathlib import Path
from types import FunctionType
from typing import Any, Final

from lakeshore.analysis.modules import is_standard_or_ours
from lakeshore.base.patching import Wrapper
from lakeshore.shipping.kernel_copies import UNLISTED
from lakeshore.shipping.kernel_guard import is_within
from lakeshore.shipping.spellings import (
    PREFIX,
    by_folded_name,
    has_spelling_link,
    is_spelling_link,
    remove_spelling_links,
    spellings_of,
)
from lakeshore.tracking import accesses

_FUNCTIONS: Final = {
    "os": (
        "access chdir chmod getxattr listdir listxattr lstat mkdir open remove rename replace rmdir scandir "
        "setxattr stat truncate unlink utime"
    ),
    "os.path": "expanduser",  # pandas, pyarrow and polars call it before they open a file in C
    "sqlite3": "connect",
    "sqlite3.dbapi2": "connect",
    "builtins": "open",
    "io": "open",
    "_io": "open",  # where a pickle finds it
    # These keep the originals under names of their own.
    "IPython.core.interactiveshell": "io_open",
    "tarfile": "bltn_open",
    "bz2": "_builtin_open",
    "glob._StringGlobber": "lstat scandir",  # Python 3.13
}
_LISTING: Final = ("listdir", "scandir")
_MOST_NOTES: Final = 20
_exists: Final = functools.partial(os.access, mode=os.F_OK, follow_symlinks=False)
_active: list[Spellings] = []


@dataclass(slots=True)
class Spellings:
    """The spellings of the paths below the directory `top`, during one job or cell.

    Each directory is listed only once, except for a listing that would fail. A job that creates both ``a``
    and ``A`` therefore keeps both.

    Attributes
    ----------
    links : dict
        Whether the link at each misspelled path outlasts the job or cell. Few do, since programs list them.
    """

    top: str
    note: Callable[[str], None]
    _listings: dict[tuple[str, bool], dict[str, list[str]]] = field(default_factory=dict)
    links: dict[str, bool] = field(default_factory=dict)

    def argument_for(self, function: str, given: Any) -> Any:
        """Return the path that a function must get in place of an argument."""
        with contextlib.suppress(TypeError, ValueError, OSError):  # the function reports an invalid path
            typed = os.fsdecode(given)
            # lakeshore tries each string of a cell as a path, including the title of a plot.
            is_guess = accesses.is_unobserved() and "." not in os.path.basename(typed)
            is_real = _is_real(typed)
            if not is_guess and (not is_real or _exists(f"{typed}/")):
                lister = replace(self, _listings={}) if function in _LISTING and not is_real else self
                stored = max(spellings_of(typed, lister._names_in), key=lambda each: each != typed)
                # A directory that is created again gets its old spelling, which other code may use.
                is_renewed = function == "mkdir" and os.path.basename(stored) != os.path.basename(typed)
                if not (is_renewed or _exists(stored)) and _is_real(os.path.dirname(typed) or "."):
                    remove_spelling_links([typed])
                elif stored != typed:
                    self._join(function, typed, stored)
                    if not is_real:
                        os.path.isfile(stored)  # this requests a file that has not been sent
                        return os.fsencode(stored) if isinstance(given, bytes) else stored
        return given

    def _names_in(self, start: str) -> dict[str, list[str]]:
        folder = accesses.absolute(start)
        is_inside = is_within(folder.rpartition(accesses.OWN_TREE)[2], self.top)
        key = (folder, is_inside and _exists(start + UNLISTED))  # a kernel may get the entries during a cell
        if key not in self._listings:
            with accesses.unobserved():
                self._listings[key] = by_folded_name(Path(folder)) if is_inside else {}
        return self._listings[key]

    def _join(self, function: str, typed: str, stored: str) -> None:
        """Explain each misspelled name in a path, and link it if a program or C library may use it next."""
        for name, target in zip(typed.split("/"), accumulate(stored.split("/"), "{}/{}".format), strict=True):
            if name != os.path.basename(target):
                link = accesses.absolute(os.path.join(os.path.dirname(target), name))
                if link not in self.links and len(self.links) < _MOST_NOTES:
                    self.note(
                        f"{os.path.relpath(link)} and {os.path.relpath(target)} are the same path on your "
                        "machine, but the host's programs and C libraries may distinguish them. Use the "
                        "second spelling."
                    )
                # Later cells rely on a directory that this one has created, or has found to exist.
                lasted = self.links.get(link, _exists(f"{link}/"))
                self.links[link] = lasted or function == "mkdir" or _exists(f"{stored}/")
                is_check = function in ("access", "expanduser", "stat", *_LISTING)
                if function == "mkdir" or (is_check and _exists(target)):
                    with contextlib.suppress(OSError), accesses.unobserved():
                        os.symlink(PREFIX + os.path.basename(target), link)


def _is_real(path: str) -> bool:
    return _exists(path) and not has_spelling_link(path)


class _Entries(filterfalse, contextlib.AbstractContextManager):  # type: ignore[type-arg]
    """The result of `os.scandir`, without spelling links."""

    def __exit__(self, *error: object) -> None:
        self.close()  # type: ignore[attr-defined]


def _without_links(folder: Any, listing: Any) -> Any:
    """Return the result of `os.listdir` or `os.scandir` as it would be on the user's machine."""
    if isinstance(listing, list):
        return [name for name in listing if not is_spelling_link(os.fsdecode(os.path.join(folder, name)))]
    entries: Any = _Entries(
        lambda entry: entry.is_symlink() and is_spelling_link(os.fsdecode(entry)), listing
    )
    entries.close = listing.close
    return entries


def _call(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    return function(*args, **kwargs)


class _Respelling(Wrapper):
    """The replacement of a function whose first arguments are paths."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        name = self.__wrapped__.__name__
        if _active and all(kwargs[key] is None for key in kwargs if key.endswith("dir_fd")):
            paths = args[: 2 if name in ("rename", "replace") else 1]
            args = (*(_active[0].argument_for(name, each) for each in paths), *args[len(paths) :])
        # Audit hooks recognize the accesses of imports and of lakeshore by the globals of the caller.
        names = getattr(sys._getframe().f_back, "f_globals", {})
        is_known = is_standard_or_ours(str(names.get("__name__")))
        call = FunctionType(_call.__code__, names if is_known else globals())
        # `shutil.rmtree` lists descriptors, and must remove the links too. From Python 3.14, `glob` has a
        # `scandir` of its own, which calls that of `os`.
        if (
            _active
            and name in _LISTING
            and self.__wrapped__.__module__ != "glob"
            and not isinstance(folder := next(iter(args), None) or ".", int)
        ):
            return _without_links(folder, call(self.__wrapped__, args, kwargs))
        return call(self.__wrapped__, args, kwargs)


@functools.cache
def _install() -> None:
    owners = {**sys.modules, "glob._StringGlobber": getattr(glob, "_StringGlobber", None)}
    for owner, names in _FUNCTIONS.items():
        for name in filter(functools.partial(hasattr, owners.get(owner)), names.split()):
            setattr(owners[owner], name, _Respelling(getattr(owners[owner], name), f"{owner}:{name}"))
    for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        functions.update([getattr(os, each.__name__, each) for each in functions])


def respell(spellings: Spellings | None) -> None:
    """Use these spellings from now on, in all threads, or none."""
    if spellings is not None:
        _install()
    links = _active[0].links.copy() if _active else {}
    remove_spelling_links(link for link, lasts in links.items() if not (lasts and _exists(f"{link}/")))
    _active[:] = filter(None, [spellings])
