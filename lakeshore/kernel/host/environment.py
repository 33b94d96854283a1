"""The virtual environment of one kernel on a host. It is a thin layer on the copy that notebooks share.

pip sees the shared packages, but only ever changes this layer. The agent starts the workers for the kernel's
jobs in it, so it has the files that `lakeshore.agent.assemble` gives a copy.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from lakeshore import settings
from lakeshore.base.own_programs import activated, with_own_programs
from lakeshore.kernel.options import KernelOptions

_FIRST_PIP: Final = """\
import os, subprocess, sys
if __name__ != "__main__":
    raise ModuleNotFoundError("No module named 'pip'", name="pip")
if subprocess.run([sys.executable, "-m", "ensurepip"], capture_output=True).returncode:
    if subprocess.run([{uv!a}, "pip", "install", "--quiet", "--python", sys.executable, "pip"]).returncode:
        sys.exit("lakeshore: this host has no pip, and it could not be installed.")
os.execv(sys.executable, [sys.executable, "-m", "pip", *sys.argv[1:]])
"""
"""Installs pip on its first use. uv itself would ignore the shared packages, and install them all again."""


def activate(options: KernelOptions, variables: dict[str, str]) -> str:
    """Return the kernel's interpreter, and adapt its environment variables."""
    if options.host is None:
        variables["PATH"] = with_own_programs(variables.get("PATH"))
        return sys.executable
    variables[settings.KERNEL_HOST] = options.host
    prefix = Path(options.folder, "environment")
    try:
        if (prefix / "base").resolve() != Path(sys.prefix).resolve():
            _build(prefix)
    except OSError:  # a full disk must not stop the kernel, but pip must leave the shared copy alone
        variables["PIP_PREFIX"] = str(prefix)
        return sys.executable
    variables["PATH"] = activated(variables["PATH"], prefix)
    variables["VIRTUAL_ENV"] = str(prefix)
    return str(prefix / "bin" / "python")


def _build(prefix: Path) -> None:
    """Put the layer on top of this process's environment. What pip has installed in it stays."""
    from lakeshore.agent.assemble import create_environment  # a local kernel does not need it

    base = Path(sys.prefix)
    for link in (prefix / "base", prefix / "enter", *prefix.glob("bin/python*")):
        if link.is_symlink() or link.name == "python":
            link.unlink()
    libraries = base / "libraries"
    create_environment(prefix, libraries.read_text() if libraries.exists() else "")
    _write_programs(base, prefix)
    shared = Path(sysconfig.get_path("purelib"))
    lines = [f"import site; site.addsitedir({str(shared)!a})"]
    if find_spec("pip") is None:
        uv = max(base.parents[1].glob("tools/uv*/uv"), default="uv")
        (prefix / "fallback").mkdir(exist_ok=True)
        (prefix / "fallback" / "pip.py").write_text(_FIRST_PIP.format(uv=str(uv)))
        lines.append(f"import sys; sys.path.append({str(prefix / 'fallback')!a})")
    # Python reads these files in the order of their names, and an editable installation must come first.
    (prefix / shared.relative_to(base) / "zz-lakeshore-shared.pth").write_text("\n".join(lines))
    path = [str(prefix / "programs"), str(base / "bin")]
    with contextlib.suppress(FileNotFoundError):
        path.append((base / "path").read_text())
    (prefix / "path").write_text(os.pathsep.join(path))
    (prefix / "notes.json").write_text("[]")
    (prefix / "enter").symlink_to(base / "enter")  # it dangles unless Python has a wrapper
    (prefix / "base").symlink_to(base)  # last, because it marks the layer as complete


def _write_programs(base: Path, prefix: Path) -> None:
    """Make pip and the scripts of the shared packages, such as torchrun, use the layer's interpreter."""
    theirs = os.fsencode(shlex.quote(str(base / "bin" / "python")))
    ours = os.fsencode(shlex.quote(str(prefix / "bin" / "python")))
    shared = {path.name: path.read_bytes() for path in (base / "bin").iterdir() if not path.is_symlink()}
    scripts = {name: text.replace(theirs, ours) for name, text in shared.items() if theirs in text}
    for name in ("pip", "pip3", f"pip{sysconfig.get_python_version()}"):
        scripts[name] = b'#!/bin/sh\nexec %b -m pip "$@"\n' % ours
    folder = prefix / "programs"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for name, text in scripts.items():
        (folder / name).write_bytes(text)
        (folder / name).chmod(0o755)
