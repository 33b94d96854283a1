"""Turn the files that a client has sent into a virtual environment.

The host's interpreter runs this file as a script before lakeshore is installed, so it only uses the standard
library.
"""

from __future__ import annotations

import argparse
import shlex
import site
import sys
import sysconfig
import venv
from importlib import metadata
from pathlib import Path

# The second line is a command for sh and a string for Python. Unlike "#!python", it allows any path.
_SCRIPT = """\
#!/bin/sh
'''exec' {python} "$0" "$@"
' '''
import sys
from importlib.metadata import EntryPoint
sys.exit(EntryPoint({name!r}, {value!r}, "console_scripts").load()())
"""
# `lakeshore.planes.ssh.login.undo_launcher` reverses this, for the sake of other environments.
_LAUNCHER = """\
#!/bin/sh
export LAKESHORE_EARLIER_LIBRARIES="${{LD_LIBRARY_PATH:-}}"
export LD_LIBRARY_PATH="${{LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}}"{libraries}
exec "${{0%/*}}/{name}" "$@"
"""


def create_environment(prefix: Path, libraries: str) -> None:
    """Create a virtual environment whose ``bin/python`` finds its shared `libraries` without a module."""
    venv.create(prefix, symlinks=True)
    (prefix / "libraries").write_text(libraries)
    if libraries:
        launcher = prefix / "bin" / "python"
        interpreter = launcher.resolve()
        link = launcher.with_name(f"python{sysconfig.get_python_version()}")
        link.unlink()
        link.symlink_to(interpreter)
        launcher.unlink()
        launcher.write_text(_LAUNCHER.format(libraries=shlex.quote(libraries), name=link.name))
        launcher.chmod(0o755)


def assemble(
    work: Path, packages: Path, target: Path, *, existing: bool, also: list[str], libraries: str = ""
) -> None:
    """Create the environment in `work`, which is later renamed to `target`.

    Parameters
    ----------
    packages : Path
        The directory with the packages from an index.
    existing : bool
        Whether to also use the packages of the running interpreter.
    also : list of str
        More directories with packages, which precede those of the running interpreter.
    libraries : str
        The LD_LIBRARY_PATH that the running interpreter needs, if any.
    """
    create_environment(work, libraries)
    own = next(work.glob("lib/python*/site-packages"))
    own.rmdir()
    (work / "files").rename(own)
    folders = [str(packages / "site-packages"), *also]
    if existing:
        if site.check_enableusersite() and sys.prefix == sys.base_prefix:
            folders.append(site.getusersitepackages())
        folders += site.getsitepackages()
        (work / "path").write_text(str(Path(sys.executable).parent))
    lines = (f"import site; site.addsitedir({folder!a})\n" for folder in folders)
    (own / "lakeshore-packages.pth").write_text("".join(lines))
    (work / "packages").symlink_to(packages)
    python = shlex.quote(str(target / "bin" / "python"))
    for distribution in metadata.distributions(path=[str(own), folders[0]]):
        for entry in distribution.entry_points.select(group="console_scripts"):
            if not (script := work / "bin" / entry.name).exists():
                script.write_text(_SCRIPT.format(python=python, name=entry.name, value=entry.value))
                script.chmod(0o755)
    for program in (packages / "site-packages" / "bin").glob("*"):
        if not (work / "bin" / program.name).exists():
            (work / "bin" / program.name).symlink_to(program)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--existing", action="store_true")
    parser.add_argument("--also", action="append", default=[])
    parser.add_argument("--libraries", default="")
    for name in ("work", "packages", "target"):
        parser.add_argument(name, type=Path)
    assemble(**vars(parser.parse_args()))
