"""Let Python's functions on a host find a file under any spelling, as they do on the user's Mac.

The replacements stay in place, beneath those of `lakeshore.tracking` and of the kernel's guard. Audit events
have the stored spelling, so a file has one name for reuse, for snapshots and on its way back.
"""

# ruff: noqa: PTH113, PTH119, PTH120 - unlike `pathlib`, `os.path` accepts any string

from __future__ import annotations

import contextlib
import functools
import glob
import os
import sys
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from types import FunctionType
from typing import Any, Final

from lakeshore.analysis.bytecode import identifiers
from lakeshore.analysis.modules import is_standard_or_ours
from lakeshore.base.patching import Wrapper
from lakeshore.shipping.kernel_copies import UNLISTED
from lakeshore.shipping.kernel_guard import is_within
from lakeshore.shipping.spellings import by_folded_name, spellings_of
from lakeshore.tracking import accesses

_FUNCTIONS: Final = {
    "os": (
        "access chdir chmod getxattr listdir listxattr lstat mkdir open remove rename replace rmdir scandir "
        "setxattr stat truncate unlink utime"
    ),
    "os.path": "expanduser",  # pandas, pyarrow and polars call it before they open a file in C
    "builtins": "open",
    "io": "open",
    "_io": "open",  # where a pickle finds it
    # These keep the originals under names of their own.
    "IPython.core.interactiveshell": "io_open",
    "tarfile": "bltn_open",
    "bz2": "_builtin_open",
    "glob._StringGlobber": "lstat scandir",  # Python 3.13
}
_exists: Final = functools.partial(os.access, mode=os.F_OK, follow_symlinks=False)
_active: list[Spellings] = []


@dataclass(slots=True)
class Spellings:
    """The spellings of the paths below the directory `top`, during one job or cell.

    Each directory is listed only once. A job that creates both ``a`` and ``A`` therefore keeps both.
    """

    top: str
    note: Callable[[str], None]
    _listings: dict[tuple[str, bool], dict[str, list[str]]] = field(default_factory=dict)
    _said: set[str] = field(default_factory=set)

    def argument_for(self, function: str, given: Any) -> Any:
        """Return the path that a function must get in place of an argument."""
        with contextlib.suppress(TypeError, ValueError, OSError):  # the function reports an invalid path
            typed = os.fsdecode(given)
            # lakeshore tries each string of a cell as a path, including the title of a plot.
            is_guess = accesses.is_unobserved() and "." not in os.path.basename(typed)
            if not is_guess and (not _exists(typed) or _exists(f"{typed}/")):
                stored = max(spellings_of(typed, self._names_in), key=lambda each: each != typed)
                is_new = not _exists(stored) and _exists(os.path.dirname(typed) or ".")
                if stored != typed and not is_new:
                    self._explain(typed, stored)
                    # `isfile` also requests a file that has not been sent.
                    if not _exists(typed) and (os.path.isfile(stored) or not _may_create_folder(function)):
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

    def _explain(self, typed: str, stored: str) -> None:
        text = (
            f"{os.path.relpath(typed)} and {os.path.relpath(stored)} are the same path on your machine, but "
            "the host's programs and C libraries distinguish them. Use the spelling that a listing shows."
        )
        if len(self._said) < 3 and text not in self._said:
            self._said.add(text)
            self.note(text)


def _may_create_folder(function: str) -> bool:
    """Return whether a call creates a directory, or may decide whether its callers do.

    The directory must then get the typed name, since `torch.save`, for example, may write into it in C.
    """
    frames = islice(
        traceback.walk_stack(sys._getframe()), 10 if function in ("access", "stat", "lstat", "mkdir") else 0
    )
    return any(identifiers(frame.f_code) & {"mkdir", "makedirs"} for frame, _ in frames)


def _call(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    return function(*args, **kwargs)


class _Respelling(Wrapper):
    """The replacement of a function whose first arguments are paths."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if _active and all(kwargs[key] is None for key in kwargs if key.endswith("dir_fd")):
            name = self.__wrapped__.__name__
            paths = args[: 2 if name in ("rename", "replace") else 1]
            args = (*(_active[0].argument_for(name, each) for each in paths), *args[len(paths) :])
        # Audit hooks recognize the accesses of imports and of lakeshore by the globals of the caller.
        names = getattr(sys._getframe().f_back, "f_globals", {})
        is_known = is_standard_or_ours(str(names.get("__name__")))
        return FunctionType(_call.__code__, names if is_known else globals())(self.__wrapped__, args, kwargs)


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
    _active[:] = filter(None, [spellings])
