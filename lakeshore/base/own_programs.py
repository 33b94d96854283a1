"""Give a job a PATH on which ``python``, ``pip`` and ``torchrun`` are those of its worker's environment.

A worker is often started without activating its environment: by ``sudo -i``, by a service, or by a kernel.
"""

# ruff: noqa: PTH113, PTH118 - unlike `pathlib`, `os.path` accepts any string, and a PATH may contain any

from __future__ import annotations

import contextlib
import os
import shlex
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from lakeshore.base import posix
from lakeshore.base.file_names import is_same_file
from lakeshore.errors import LakeshoreError

_INTERPRETERS: Final = ("python", "python3")
_INSTALLERS: Final = ("pip", "pip3")
_SCRIPTS: Final = ("torchrun",)
_PROGRAMS: Final = (*_INTERPRETERS, *_INSTALLERS, *_SCRIPTS)
_SYSTEM: Final = ("/bin", "/usr/bin", "/usr/local/bin")
"""These directories also have compilers and other tools, whose replacements come earlier on a PATH."""


def with_own_programs(path: str | None, *, is_chosen: bool = False) -> str:
    """Return a PATH that leads to the programs of this interpreter. It is unchanged if it already does.

    A PATH that a notebook has set `is_chosen`. If that leads to another environment, the user may want it to.
    Only the programs of the system then give way.
    """
    path = os.defpath if path is None else path
    entries = path.split(os.pathsep)
    if os.name != "posix" or not sys.executable:
        return path
    first = next((entry for entry in entries if _has_any(entry, _INTERPRETERS)), None)
    if is_chosen and first is not None and not _is_system(first):
        return path
    try:
        folder = _own_folder(entries)
    except (OSError, LakeshoreError):  # a full disk must not stop a job that may start no program
        return path
    return path if folder is None else os.pathsep.join(_placed(folder, entries, is_new_first=not is_chosen))


def activated(path: str, prefix: Path) -> str:
    """Return the PATH for a process in an environment that `lakeshore.agent.assemble` has made.

    Its file ``path`` lists the programs of the environments that it is built on.
    """
    folders = [str(prefix / "bin")]
    with contextlib.suppress(FileNotFoundError):
        folders += (prefix / "path").read_text().split(os.pathsep)
    entries = [entry for entry in path.split(os.pathsep) if entry not in folders or _is_system(entry)]
    for folder in reversed(folders):
        entries = _placed(folder, entries, is_new_first=not _is_system(folder))
    return os.pathsep.join(entries)


def adjust_path(*, is_chosen: bool) -> None:
    """Apply `with_own_programs` to this process."""
    os.environ["PATH"] = with_own_programs(os.environ.get("PATH"), is_chosen=is_chosen)


@contextlib.contextmanager
def on_main_thread() -> Iterator[None]:
    """Adjust the PATH for the block. Another thread leaves it alone, since a kernel's cells share it."""
    before = os.environ.get("PATH")
    if before is None or threading.current_thread() is not threading.main_thread():
        yield
        return
    during = os.environ["PATH"] = with_own_programs(before)
    try:
        yield
    finally:
        if os.environ.get("PATH") == during:
            os.environ["PATH"] = before


def _placed(folder: str, entries: list[str], *, is_new_first: bool) -> list[str]:
    """Put a directory ahead of every other that has one of the `_PROGRAMS`, and move it no further."""
    if is_new_first and not any(is_same_file(entry, folder) for entry in entries):
        return [folder, *entries]
    for at, entry in enumerate(entries):
        if is_same_file(entry, folder):
            return entries
        if _has_any(entry, _PROGRAMS):
            return [*entries[:at], folder, *entries[at:]]
    return [*entries, folder]


def _own_folder(entries: Sequence[str]) -> str | None:
    """Return the directory with this interpreter's programs, or None if `entries` lead to those already."""
    folder = os.path.join(sys.prefix, "bin")  # `sys.executable` may be a link from any directory
    is_virtual = sys.prefix != sys.base_prefix
    if is_virtual or (
        not _is_system(folder) and is_same_file(os.path.join(folder, "python"), sys.executable)
    ):
        return folder
    scripts = _installed_scripts()
    wanted = dict.fromkeys(_INTERPRETERS, sys.executable) | scripts
    if all(is_same_file(_found(name, entries), file) for name, file in wanted.items()):
        return None
    return _launchers(scripts)


def _installed_scripts() -> dict[str, str]:
    """Return the files of the `_SCRIPTS` that were installed for an interpreter without an environment."""
    import sysconfig  # few workers need it

    schemes = sysconfig.get_preferred_scheme("user"), sysconfig.get_default_scheme()
    folders = [sysconfig.get_path("scripts", scheme) for scheme in schemes]
    return {name: file for name in _SCRIPTS if (file := _found(name, folders))}


def _launchers(scripts: dict[str, str]) -> str:
    """Return a directory that has only the `_PROGRAMS`, for a Python that shares its own with the system."""
    import hashlib  # few workers need it

    commands = {name: [sys.executable] for name in _INTERPRETERS}
    commands |= {name: [sys.executable, "-m", "pip"] for name in _INSTALLERS}
    commands |= {name: [file] for name, file in scripts.items()}
    folder = posix.private_folder("programs") / hashlib.sha256(ascii(commands).encode()).hexdigest()[:16]
    folder.mkdir(exist_ok=True)
    for name, command in commands.items():
        if not (folder / name).exists():
            draft = folder / f".{os.urandom(8).hex()}"
            draft.write_bytes(os.fsencode(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n'))
            draft.chmod(0o700)
            draft.replace(folder / name)
    return str(folder)


def _found(name: str, folders: Sequence[str]) -> str:
    """Return the file that a shell would run, or an empty string."""
    return next((os.path.join(folder, name) for folder in folders if _has_any(folder, [name])), "")


def _has_any(folder: str, names: Sequence[str]) -> bool:
    files = (os.path.join(folder, name) for name in names)
    return any(os.path.isfile(file) and os.access(file, os.X_OK) for file in files)


def _is_system(folder: str) -> bool:
    return os.path.normpath(folder) in _SYSTEM
