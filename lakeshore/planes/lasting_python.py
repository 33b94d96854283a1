"""Give the temporary environment of ``uv run --with`` a copy that outlasts that command.

That environment has only scripts, and a ``.pth`` file that leads to two lasting ones: the project's, and one
in uv's cache for the packages of ``--with``. Neither of them has all packages, so neither can replace it.
"""

from __future__ import annotations

import functools
import hashlib
import os
import re
import shlex
import shutil
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Final

from lakeshore import settings

_MARK: Final = re.compile(rb"^extends-environment\b.*\n?", re.MULTILINE)
"""The line by which uv's ``pyvenv.cfg`` differs from any other."""
_HEADER: Final = re.compile(rb"\A#!(/.*/python.*|/bin/sh\n'''exec' .*\n' ''')\n")
"""The two ways in which a script names its interpreter. The second one allows spaces and long paths."""


@functools.cache
def is_temporary() -> bool:
    """Return whether uv deletes this process's environment when its command ends."""
    try:
        return os.name == "posix" and _MARK.search(Path(sys.prefix, "pyvenv.cfg").read_bytes()) is not None
    except OSError:
        return False


def prefix() -> str:
    """Return `sys.prefix`, or the place of its copy. Commands with the same packages have the same one."""
    if not is_temporary():
        return sys.prefix
    packages = Path(sysconfig.get_path("purelib"))
    parts = [file.read_bytes() for file in sorted(packages.glob("*.pth"))]
    parts += sorted(os.fsencode(each.name) for each in packages.glob("*.dist-info"))  # from `%pip install`
    name = hashlib.sha256(b"\0".join([os.fsencode(sys.base_prefix), *parts])).hexdigest()[:16]
    return str(settings.read().home.absolute() / "interpreters" / name)


def lasting(text: str) -> str:
    """Return a path or a variable's value that leads to the copy, if it led to a temporary environment.

    Raises
    ------
    OSError
        If the copy is missing, and cannot be written.
    """
    if not is_temporary() or sys.prefix not in text:
        return text
    copy = Path(prefix())
    if not copy.exists():
        _create(copy)
    return text.replace(sys.prefix, str(copy))


def _create(copy: Path) -> None:
    """Create the copy in one step, since several kernels may start their workers at once."""
    for folder in (copy.parent.parent, copy.parent):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=copy.parent) as drafts:
        draft = Path(shutil.copytree(sys.prefix, Path(drafts, "draft"), symlinks=True))
        (draft / "pyvenv.cfg").write_bytes(_MARK.sub(b"", (draft / "pyvenv.cfg").read_bytes()))
        python = shlex.quote(str(copy / "bin" / "python"))
        header = os.fsencode(f"#!/bin/sh\n'''exec' {python} \"$0\" \"$@\"\n' '''\n")
        for script in draft.glob("bin/*"):
            if script.is_file() and not script.is_symlink():
                script.write_bytes(_HEADER.sub(lambda _: header, script.read_bytes()))
        try:
            draft.rename(copy)
        except OSError:
            if not copy.exists():
                raise
