"""Find out what ``--python`` names on a host: an interpreter, or a wrapper that starts one.

A wrapper may load a module or enter a container. Each worker is started through it, and the worker's
descendants, which include kernels, are then inside it too. The agent stays outside with a Python of its own,
so that it can call ``sbatch``.
"""

from __future__ import annotations

import json
import shlex
from typing import Final, NamedTuple

from lakeshore.errors import NotSupported
from lakeshore.planes.ssh.host import Host, quote_path
from lakeshore.planes.ssh.setup import Setup

WORKS: Final = "-c 'import bz2, ctypes, lzma, sqlite3, ssl, venv, zlib'"
LAUNCHER: Final = "enter"
"""The file in an environment that starts its Python inside the wrapper. See `lakeshore.agent.layout`."""
_MARK: Final = "lakeshore: found "
"""Separates the answer from whatever a wrapper prints."""
# This leaves the program in $python, and the arguments of a command such as `apptainer exec ...` in $@.
_LOCATE: Final = """\
cd; set -- {path}
if [ ! -e "$1" ]; then case $1 in *" "*) eval "set -- $1";; esac; fi
if [ -d "$1" ]; then python=$1/bin/python; else python=$(command -v -- "$1") || python=$1; fi
case $python in /*) ;; */*) python=$PWD/$python;; esac
shift
"""
_DESCRIBE: Final = """\
shared=$(mktemp /tmp/lakeshore-XXXXXXXX) || shared=/tmp
"$python" "$@" -c {program} "$shared" "${{LAKESHORE_HOME:-$HOME/.lakeshore}}/agent/tmp" \\
  "$(readlink /proc/self/ns/pid)" "$(head -c 2 "$python" 2>/dev/null | grep -c '#!')" \\
  "$PATH" "${{LD_LIBRARY_PATH:-}}" "$python" "$@" 2>&1 </dev/null 7</dev/zero || echo
[ "$shared" = /tmp ] || rm -f "$shared"
"""
# Any version of Python can run this.
_PROGRAM: Final = f"""\
import json, os, sys
shared, home, processes, is_script, programs, libraries = sys.argv[1:7]
command = sys.argv[7:]
is_direct = os.path.realpath(command[0]) == os.path.realpath(sys.executable)
has = {{
    "/tmp": os.path.exists(shared),
    home[:-4]: os.access(home, os.W_OK),
    "process ids": not processes or os.path.realpath("/proc/self/ns/pid").endswith(processes),
    "open file descriptors": os.path.exists("/dev/fd/7"),
}}
print("\\n{_MARK}" + json.dumps(dict(
    path=sys.executable,
    version=sys.version_info[:2],
    wrapper=[] if is_direct and is_script == "0" and len(command) == 1 else command,
    unshared=[name for name in has if not has[name]],
    programs=programs,
    libraries=libraries,
)))
"""
# A wrapper may clear the variables. They travel in a file, because other users can see arguments.
_LAUNCHER: Final = """\
#!/bin/sh
export LAKESHORE_OUTER_UID="$(id -u)"
saved=$(mktemp /tmp/lakeshore-XXXXXXXX) || exit
env | grep -E '^((LAKESHORE|SLURM|UV)_[A-Z_]+|[A-Z]+_(VISIBLE_DEVICES|DEVICE_ORDER|NUM_THREADS))=' >"$saved"
[ -z {programs} ] || export PATH="$PATH":{programs}
[ -z {libraries} ] || export LD_LIBRARY_PATH="${{LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}}"{libraries}
exec {wrapper} -c {program} "$saved" "$PWD" "${{0%/*}}" "$@"
"""
# Inside the wrapper, this changes to the environment that contains the launcher, if there is one.
_ENTER: Final = """\
import os, sys
saved, folder, prefix, *arguments = sys.argv[1:]
with open(saved, "rb") as file:
    for name, _, value in (line.partition(b"=") for line in file.read().splitlines()):
        if name.startswith(b"LAKESHORE_") or name not in os.environb:
            os.environb[name] = value
os.unlink(saved)
os.chdir(folder)
python = sys.executable
if os.path.exists(prefix + "/pyvenv.cfg"):
    if not os.path.exists(prefix + "/bin/python%d.%d" % sys.version_info[:2]):
        sys.exit(f"the wrapper now starts another Python ({python}) than the one in {prefix}")
    with open(prefix + "/path") as file:
        *first, last = file.read().split(":")
    os.environ["PATH"] = ":".join([prefix + "/bin", *first, os.environ.get("PATH", os.defpath), last])
    python = prefix + "/bin/python"
flags = sys.orig_argv[1 : -len(sys.argv) - 1]
os.execv(python, [python, *flags, *arguments])
"""


class Interpreter(NamedTuple):
    """A Python on a host.

    Attributes
    ----------
    path : str
        Its absolute path, which may only exist inside the wrapper.
    version : str
        Its minor version, such as ``3.11``.
    libraries : str
        The LD_LIBRARY_PATH without which it does not work.
    launcher : str
        If it has a wrapper, a script that takes Python's arguments and runs them inside the wrapper.
    """

    path: str
    version: str
    libraries: str = ""
    launcher: str = ""

    @property
    def command(self) -> str:
        """The words that start it in a script. The launcher's ``$0`` names no environment."""
        return shlex.join(["sh", "-c", self.launcher, "/dev/null/"] if self.launcher else [self.path])


def existing_python(host: Host, path: str, setup: Setup | None) -> Interpreter:
    """Find an interpreter on a host. `path` may also be its environment's directory, or a command.

    Raises
    ------
    NotSupported
        If there is no such interpreter, if it is too old, or if its wrapper isolates it from the agent.
    """
    locate = _LOCATE.format(path=quote_path(path))
    if setup and not host.run(f'{locate}"$python" "$@" {WORKS} >/dev/null 2>&1 </dev/null || echo fails'):
        setup = None
    lines = (setup.ask if setup else host.run)(locate + _DESCRIBE.format(program=shlex.quote(_PROGRAM)))
    found = next((json.loads(line.removeprefix(_MARK)) for line in lines if line.startswith(_MARK)), None)
    version = "{}.{}".format(*found["version"]) if found else ""
    if found is None or found["version"] < [3, 11]:
        problem = f"Python {version}" if found else " ".join(lines).strip()
        raise NotSupported(
            f"cannot use {path} on {host.name}: expected Python 3.11 or newer, got: {problem}. Activate the "
            "environment on the host, run `which python`, and pass the path that it prints. If it needs a "
            'module, load that with --setup. A wrapper must pass its arguments to Python as "$@".'
        )
    if not found["wrapper"]:
        return Interpreter(found["path"], version, found["libraries"] if setup else "")
    if found["unshared"]:
        raise NotSupported(
            f"cannot use {path} on {host.name}: the wrapper does not share the host's "
            f"{' or '.join(found['unshared'])} with Python, so the agent could not control its workers. "
            "Use a wrapper that does, such as `apptainer exec` without --contain, --containall or --pid."
        )
    launcher = _LAUNCHER.format(
        programs=shlex.quote(found["programs"] if setup else ""),  # for a wrapper that needs --setup
        libraries=shlex.quote(found["libraries"] if setup else ""),
        wrapper=shlex.join(found["wrapper"]),
        program=shlex.quote(_ENTER),
    )
    return Interpreter(found["path"], version, launcher=launcher)
