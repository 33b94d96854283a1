"""Get uv and a Python of this minor version onto a host, with or without internet access there."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Iterator, Mapping
from importlib import metadata
from pathlib import Path
from typing import Final, NamedTuple

import uv

from lakeshore.errors import NotSupported
from lakeshore.planes.ssh.command import SshFailed
from lakeshore.planes.ssh.host import Host, quote_path
from lakeshore.planes.ssh.packages import PYTHON, Files, walk
from lakeshore.planes.ssh.setup import Setup

Report = Callable[[str], object]
"""A function that shows a line of progress."""
_UV_FOLDER: Final = f"tools/uv-{metadata.version('uv')}"
UV: Final = f'"$home"/{_UV_FOLDER}/uv'
"""The uv program in a script."""
_SENT_FOLDER: Final = f"tools/python-{PYTHON}"
_SENT: Final = f'"$home"/{_SENT_FOLDER}/bin/python{PYTHON}'
_NOT_NEEDED: Final = ("site-packages", "dist-packages", "test", "idlelib", "sitecustomize.py")
_RELATIVE_LIBRARIES: Final = b"$ORIGIN/../lib"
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


class UvFailed(Exception):
    """uv failed on this machine. The message is its output."""


def run_uv(
    *arguments: str, folder: Path, on_line: Report = len, variables: Mapping[str, str] | None = None
) -> None:
    """Run uv on this machine, in `folder`. Raise `UvFailed` if it fails."""
    lines = []
    with subprocess.Popen(  # noqa: S603 - the program of the uv package
        [uv.find_uv_bin(), *arguments],
        cwd=folder,
        env={**os.environ, **(variables or {}), "UV_NO_PROGRESS": "1", "NO_COLOR": "1"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
    ) as process:
        assert process.stdout is not None
        try:
            for line in process.stdout:
                lines.append(line.rstrip())
                on_line(lines[-1])
        except BaseException:
            process.kill()
            raise
    if process.returncode:
        raise UvFailed("\n".join(lines))


@contextlib.contextmanager
def staging() -> Iterator[Path]:
    """Yield a temporary directory for downloads that are sent to a host."""
    with tempfile.TemporaryDirectory(prefix="lakeshore-staging-") as folder:
        yield Path(folder)


def files_in(folder: Path) -> Files:
    """Return all files in a directory, by their relative paths."""
    return {path.relative_to(folder).as_posix(): path for path in sorted(folder.rglob("*")) if path.is_file()}


def send_uv(host: Host, report: Report) -> None:
    """Install uv on a host, unless it is there.

    Raises
    ------
    NotSupported
        If there is no build of uv for the host.
    """
    if host.has(_UV_FOLDER):
        return
    report("sending uv")
    script = f'"$work/uv" --version; publish {_UV_FOLDER}'
    if host.is_like_this_machine:
        try:
            host.run(script, {"uv": Path(uv.find_uv_bin())}, label="uv")
            return
        except SshFailed as error:  # it may need a newer C library
            if not error.is_of_script:
                raise
    with staging() as folder:
        wanted = ["--python-platform", host.wheel_platform, "--no-build", f"uv=={metadata.version('uv')}"]
        try:
            run_uv("pip", "install", "--python", sys.executable, "--target", ".", *wanted, folder=folder)
        except UvFailed as error:
            raise NotSupported(
                f"cannot download uv for {host.name} ({host.wheel_platform}). Check this machine's internet "
                f"access, and try again. uv reported:\n{error}"
            ) from None
        host.run(script, {"uv": folder / "bin" / "uv"}, label="uv")


def matching_python(host: Host, report: Report) -> str:
    """Return the path of a Python of this minor version on a host, installing one if necessary.

    Raises
    ------
    NotSupported
        If none can be found, downloaded or sent.
    """
    # If the PATH has a wrapper, uv may name an interpreter that only exists inside it.
    find = f'ls "$({UV} python find --system --no-project cpython@{PYTHON} 2>/dev/null)" 2>/dev/null || true'
    if found := host.run(f"if [ -x {_SENT} ]; then echo {_SENT}; else {find}; fi"):
        return found[-1]
    report(f"installing Python {PYTHON}")
    download = f"UV_HTTP_RETRIES=1 {UV} python install --no-bin cpython@{PYTHON} >/dev/null 2>&1 || true"
    if found := host.run(f"{download}; {find}"):
        return found[-1]
    report(f"the host cannot download Python {PYTHON}, so this machine is sending it")
    problems = []
    sources = [_this_python] if host.is_like_this_machine and sys.platform == "linux" else []
    for source in (*sources, _downloaded_python):
        script = f'"$work"/bin/python{PYTHON} {WORKS}; publish {_SENT_FOLDER}; echo {_SENT}'
        try:
            with staging() as folder:
                return host.run(script, source(host, folder), label=f"Python {PYTHON}")[-1]
        except UvFailed as error:
            problems.append(str(error).partition("\n")[0])
        except SshFailed as error:
            if not error.is_of_script:
                raise
            problems.append(error.output.rpartition("\n")[2])
    raise NotSupported(
        f"Python {PYTHON} was not found on {host.name}, and lakeshore could not copy it from this machine "
        f"({'; '.join(problems)}). Install Python {PYTHON} on the host, or select an existing environment "
        "there with --python PATH."
    )


def _downloaded_python(host: Host, folder: Path) -> Files:
    """Download one of uv's portable Python builds for a host, and return its files."""
    version = PYTHON.replace("t", "+freethreaded")
    build = f"cpython-{version}-{host.python_platform}"
    run_uv("python", "install", "--no-bin", "--install-dir", ".", build, folder=folder)
    return files_in(next(folder.glob("cpython-*")))


def _this_python(host: Host, folder: Path) -> Files:
    """Return the files of this interpreter, for another Linux machine."""
    prefix, library = Path(sys.base_prefix), Path(sysconfig.get_path("stdlib"))
    program = Path(getattr(sys, "_base_executable", sys.executable)).resolve()
    headers = Path(sysconfig.get_path("include"))  # packages that compile at run time need them
    files: Files = {f"include/{name}": path for name, path in walk(headers)}
    files |= {
        f"{sys.platlibdir}/{name}": path
        for name, path in walk(library, _NOT_NEEDED)
        if not path.name.startswith("libpython")
    }
    compiled = [program, *(library / "lib-dynload").glob("*.so")]
    needed = subprocess.run(["ldd", *compiled], capture_output=True, text=True, check=False).stdout  # noqa: S603, S607 - a fixed program
    for name, path in re.findall(r"^\s*(\S+) => (/.*) \(0x", needed, re.MULTILINE):
        if name.startswith("libpython") or (prefix != Path("/usr") and Path(path).is_relative_to(prefix)):
            files[f"lib/{name}"] = Path(path)
    # The program may look for its shared library at an absolute path. Make that path relative.
    data = program.read_bytes()
    dynamic = data[: 64 * 1024]
    absolute = os.fsencode(prefix / "lib")
    if len(absolute) >= len(_RELATIVE_LIBRARIES):
        relative = _RELATIVE_LIBRARIES.ljust(len(absolute), b"/")
        dynamic = re.sub(rb"(?<=[\0:])%b(?=[\0:])" % re.escape(absolute), relative, dynamic)
    (folder / "python").write_bytes(dynamic + data[len(dynamic) :])
    (folder / "python").chmod(0o755)
    return files | {f"bin/python{PYTHON}": folder / "python"}


# Find out what ``--python`` names on a host: an interpreter, or a wrapper that starts one. A wrapper may load
# a module or enter a container. Each worker is started through it, and the worker's descendants, which
# include kernels, are then inside it too. The agent stays outside with a Python of its own, so that it can
# call ``sbatch``.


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
