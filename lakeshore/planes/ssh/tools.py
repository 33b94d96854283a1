"""Get uv and a Python of this minor version onto a host, with or without internet access there."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Iterator, Mapping
from importlib import metadata
from pathlib import Path
from typing import Final

import uv

from lakeshore.errors import NotSupported
from lakeshore.planes.ssh.command import SshFailed
from lakeshore.planes.ssh.existing import WORKS
from lakeshore.planes.ssh.host import Host
from lakeshore.planes.ssh.packages import PYTHON, Files, walk

Report = Callable[[str], object]
"""A function that shows a line of progress."""

_UV_FOLDER: Final = f"tools/uv-{metadata.version('uv')}"
UV: Final = f'"$home"/{_UV_FOLDER}/uv'
"""The uv program in a script."""
_SENT_FOLDER: Final = f"tools/python-{PYTHON}"
_SENT: Final = f'"$home"/{_SENT_FOLDER}/bin/python{PYTHON}'
_NOT_NEEDED: Final = ("site-packages", "dist-packages", "test", "idlelib", "sitecustomize.py")
_RELATIVE_LIBRARIES: Final = b"$ORIGIN/../lib"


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
