"""Converts the paths of another system, when Windows and a POSIX system exchange values."""

from __future__ import annotations

from contextvars import ContextVar
from pathlib import Path, PurePath, PureWindowsPath
from typing import Final, NoReturn

from lakeshore.errors import TransportError

are_arguments: Final = ContextVar("lakeshore_paths_are_arguments", default=False)
"""Whether a job will get the paths that are being decoded, and may then use them to name files."""


def native(path: PurePath, *, must_convert: bool = False) -> PurePath:
    """Return the `Path` with the parts of a path from any system, or `path` itself if there is none.

    POSIX has no drives, and Windows would misread a name that has a backslash or starts like a drive.

    Raises
    ------
    TransportError
        If the caller `must_convert` a path with a drive. `open` would take all of it for one name.
    """
    if isinstance(path, type(PurePath())):
        return Path(path)
    converted = Path(path.as_posix())
    is_misread = converted.as_posix() != path.as_posix() or any(name[1:2] == ":" for name in path.parts)
    if not isinstance(path, PureWindowsPath):
        return path if is_misread or converted.drive else converted
    if path.drive and must_convert:
        raise _drive_error(path)
    return path if path.drive else converted


def _drive_error(path: PurePath) -> TransportError:
    return TransportError(
        f"the path {path} has a Windows drive, but this worker does not run on Windows. Use a relative "
        "path, or the path of the file on the worker. To send only the name, use a PureWindowsPath"
    )


def load_with_drive(text: str) -> PurePath:
    """Return the `Path` for a Windows path with a drive. Stored pickles refer to this function by name."""
    return native(PureWindowsPath(text), must_convert=True)


def load_unless_used(text: str) -> object:
    """Like `load_with_drive`, but refuse the path only when it is used. Stored pickles have this name too."""
    return Path(text) if isinstance(PurePath(), PureWindowsPath) else _Refused(text)


class _Refused:
    """Stands for a path with a drive, such as the directory of a module that was sent by value."""

    def __init__(self, text: str) -> None:
        self._text = text

    def _refuse(self, *_: object) -> NoReturn:
        raise _drive_error(PureWindowsPath(self._text))

    __getattr__ = __fspath__ = __str__ = __truediv__ = __rtruediv__ = _refuse
