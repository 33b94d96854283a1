"""Give the processes that this one starts its own version of lakeshore, even after an upgrade.

Once `lakeshore.base.own_code` reports that the installed files were replaced, its archive is unpacked into a
private temporary directory. All of a user's processes with the same version share that copy.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Final, NamedTuple

from lakeshore.base import own_code, posix

_FOLDER: Final = "code"


def path_of(installed: str | Path) -> Path:
    """Return where another process finds this version's counterpart of an installed file or directory.

    Raises
    ------
    OSError
        If the copy is needed, and cannot be written.
    """
    path = Path(installed)
    if not (own_code.is_replaced() and path.is_relative_to(own_code.ROOT)):
        return path
    return _unpacked() / path.relative_to(own_code.ROOT)


def import_path() -> list[str]:
    """Return what another process must put at the front of `sys.path`. It is empty until an upgrade."""
    root = path_of(own_code.ROOT)
    is_copy = root.parent.parent.name.startswith(f"lakeshore-{_FOLDER}-")  # this process may run from one
    return [str(root)] if is_copy else []


def module_command(module: str) -> list[str]:
    """Return the command that runs one of our modules like ``python -P -m``."""
    path = import_path()
    if not path:
        return [sys.executable, "-P", "-m", module]
    run = f"runpy.run_module({module!a}, run_name='__main__', alter_sys=True)"
    return [sys.executable, "-P", "-c", f"import runpy, sys; sys.path[:0] = {path!a}; {run}"]


class LastCommand(NamedTuple):
    """A command for a shell script, and the descriptors that the shell must inherit."""

    text: str
    descriptors: tuple[int, ...]


@contextlib.contextmanager
def last_command(module: ModuleType) -> Iterator[LastCommand]:
    """Give the command with which a shell runs one of our modules after this process has died.

    The interpreter is ``$0``, and the module gets the shell's arguments. Start the shell within the block.
    Nobody can unpack a copy after that death, so the shell keeps the archive open. Python imports from the
    archive if an upgrade has removed the module's file.
    """
    run = f'exec "$0" -P -m {module.__name__} "$@"'
    try:
        archive = os.open(path_of(own_code.ARCHIVE), os.O_RDONLY)
    except OSError:  # an editable installation has no archive
        yield LastCommand(run, ())
        return
    choice = (
        f'[ -e {shlex.quote(str(module.__file__))} ] || export PYTHONPATH="/dev/fd/{archive}:$PYTHONPATH"'
    )
    try:
        yield LastCommand(f"{{ {choice}; {run}; }}", (archive,))
    finally:
        os.close(archive)


def _unpacked() -> Path:
    """Return the root of the copy. Write all missing files, because the system cleans up temporary ones."""
    started_with = own_code.archive()
    assert started_with is not None
    # With this name, nothing takes the copy for a directory of the user's project.
    root = posix.private_folder(_FOLDER) / _digest(started_with.content) / "site-packages"
    files = {**own_code.archived_files(), own_code.ARCHIVE: started_with.content}
    for installed, content in files.items():
        path = root / Path(installed).relative_to(own_code.ROOT)
        if not path.exists():
            _write(path, content)
    return root


@functools.cache
def _digest(content: bytes) -> str:
    import hashlib  # only needed after an upgrade

    return hashlib.sha256(content).hexdigest()[:24]


def _write(path: Path, content: bytes) -> None:
    """Create a file in one step, since other processes may be importing from the copy."""
    path.parent.mkdir(parents=True, exist_ok=True)
    unfinished = path.with_name(f".{os.urandom(8).hex()}")
    try:
        unfinished.write_bytes(content)
        unfinished.replace(path)
    finally:
        unfinished.unlink(missing_ok=True)
