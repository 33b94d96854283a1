"""`Host`: the platform of a machine, and the commands that put files into the agent's directory there."""

from __future__ import annotations

import gzip
import io
import json
import os
import platform
import shlex
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any, Final
from urllib.parse import quote

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.base.text import size
from lakeshore.errors import DispatchError, NotSupported
from lakeshore.planes.content.progress import Bar
from lakeshore.planes.ssh import prompts
from lakeshore.planes.ssh.address import SshAddress
from lakeshore.planes.ssh.command import Ssh
from lakeshore.planes.ssh.packages import Files

_PROBE: Final = """\
uname -s; uname -m
getconf GNU_LIBC_VERSION 2>/dev/null || echo
if nvidia-smi -L 2>/dev/null | grep -q '^GPU '; then echo nvidia
elif [ -e /dev/kfd ]; then echo amd
else echo; fi
found='[ -x "$(command -v sbatch)" ]'
if eval "$found" || bash -lc "$found" </dev/null >/dev/null 2>&1; then echo slurm
else echo; fi
"""
# Each step works in a temporary directory and publishes it with one rename. A directory that exists is
# therefore complete, even if several clients install at once, or one is interrupted.
_STEP: Final = """\
(umask 077; mkdir -p "$home/tmp" "$home/tools" "$home/packages" "$home/environments")
cd "$home"
work=$(mktemp -d "$home/tmp/XXXXXXXX")
finish() {
  if [ $? -ne 0 ] && [ "$(df -Pk . | awk 'END { print $4 }')" -lt 50000 ]; then
    echo "The disk of $home is full. Free some space, or set LAKESHORE_HOME on the host" >&2
  fi
  rm -rf "$work"
}
trap finish EXIT
trap 'exit 1' HUP INT PIPE TERM
publish() {
  [ -d "$1" ] || mv "$work" "$1"
  rm -rf "$1/${work##*/}"
}
export UV_CACHE_DIR="$home/cache" UV_PYTHON_INSTALL_DIR="$home/tools/pythons" UV_NO_PROGRESS=1 NO_COLOR=1
"""
_MANYLINUX: Final = (17, 28, *range(31, 41))
"""The glibc versions that uv's ``--python-platform`` accepts."""
LARGE_BYTES: Final = 2 * 1024**3
"""The user is asked before a host gets this much more than was agreed."""


class Host:
    """A machine that ssh can log in to.

    Attributes
    ----------
    system, machine : str
        The operating system and the processor, as `uname` names them.
    glibc : int or None
        The minor version of glibc, or None on macOS and with musl.
    gpu : str
        ``"nvidia"``, ``"amd"`` or an empty string.
    has_slurm : bool
        Whether the machine has sbatch.
    is_local : bool
        Whether it is this machine.
    libraries : str
        The LD_LIBRARY_PATH that scripts get, if the chosen Python needs one.

    Raises
    ------
    NotSupported
        If the machine runs neither Linux nor macOS.
    """

    def __init__(self, ssh: Ssh) -> None:
        self._ssh, self.name = ssh, ssh.address.name
        self.system, self.machine, libc, self.gpu, slurm = ssh.run(_PROBE)
        self.has_slurm, self.is_local = bool(slurm), ssh.address.is_local
        self.libraries = ""
        self.glibc = int(libc.split(".")[1]) if libc.startswith("glibc 2.") else None
        if self.system not in ("Linux", "Darwin"):
            raise NotSupported(f"cannot connect to {self.name}: expected Linux or macOS, got {self.system}.")

    @property
    def is_like_this_machine(self) -> bool:
        """Whether programs that were compiled for this machine can be expected to run on the host."""
        return (self.system, self.machine) == (platform.system(), platform.machine())

    @property
    def markers(self) -> dict[str, str]:
        """The environment markers that requirements use to select a platform."""
        names = {"platform_system": self.system, "platform_machine": self.machine}
        return {"sys_platform": self.system.lower(), **names}

    @property
    def _processor(self) -> str:
        return "aarch64" if self.machine == "arm64" else self.machine

    @property
    def wheel_platform(self) -> str:
        """The value for uv's ``--python-platform``."""
        if self.system == "Darwin":
            return f"{self._processor}-apple-darwin"
        if self.glibc is None:
            return f"{self._processor}-unknown-linux-musl"
        newest = max((minor for minor in _MANYLINUX if minor <= self.glibc), default=_MANYLINUX[0])
        return f"{self._processor}-manylinux_2_{newest}"

    @property
    def python_platform(self) -> str:
        """The platform in the name of one of uv's Python builds."""
        if self.system == "Darwin":
            return f"macos-{self._processor}-none"
        return f"linux-{self._processor}-{'musl' if self.glibc is None else 'gnu'}"

    def run(
        self,
        script: str,
        files: Files | None = None,
        *,
        label: str = "",
        on_line: Callable[[str], object] | None = None,
    ) -> list[str]:
        """Run a script in the agent's directory, and return the lines of its output.

        ``$work`` is a new directory that contains `files`. It is deleted afterwards, unless the script has
        renamed it with ``publish DIRECTORY``. `label` names the files in the progress bar.
        """
        if self.libraries:
            script = f"export LD_LIBRARY_PATH={shlex.quote(self.libraries)}\n{script}"
        if files is None:
            return self._ssh.run(_STEP + script, on_line=on_line)
        self.confirm(sum(map(_size_of, files.values())))
        unpack = 'tar -xzof - -C "$work"\n'
        return self._ssh.run(
            _STEP + unpack + script, send=lambda pipe: _pack(files, pipe, label), on_line=on_line
        )

    def confirm(self, n_bytes: int) -> None:
        """Ask the user before the host gets gigabytes of packages."""
        instead = "select an existing environment on the host with --python PATH"
        confirm_size(self._ssh.address, "packages", n_bytes, instead)

    def ask_nvidia_smi(self, field: str) -> str:
        """Return the lowest value of a field among the GPUs, such as ``compute_cap``, or an empty string."""
        query = f"nvidia-smi --query-gpu={field} --format=csv,noheader 2>/dev/null"
        return self.run(f'if found=$({query}); then echo "$found" | sort -n; else echo; fi')[0].strip()

    def has(self, path: str) -> bool:
        """Return whether a path exists, relative to the agent's directory."""
        return bool(self.run(f"if [ -e {shlex.quote(path)} ]; then echo yes; fi"))


def quote_path(path: str) -> str:
    """Quote a path for the shell on a host, leaving a leading ``~/`` to be expanded there."""
    return f'"$HOME"{shlex.quote(path[1:])}' if path == "~" or path.startswith("~/") else shlex.quote(path)


def _size_of(file: Path | bytes) -> int:
    return len(file) if isinstance(file, bytes) else file.stat().st_size


def _pack(files: Files, pipe: IO[bytes], label: str) -> None:
    """Write files as a compressed tar archive. Links are replaced by the files that they point to."""
    sizes = {name: _size_of(file) for name, file in files.items()}
    with (
        Bar("sending", sum(sizes.values()) or 1) as bar,
        gzip.GzipFile(filename="", mode="wb", compresslevel=1, fileobj=pipe) as compressed,
        tarfile.open(fileobj=compressed, mode="w|", bufsize=1 << 20) as archive,
    ):
        for name, file in files.items():
            bar.begin(lambda: label, sizes[name])
            member = tarfile.TarInfo(name)
            member.size = sizes[name]
            if not isinstance(file, bytes):
                status = file.stat()
                member.mtime, member.mode = int(status.st_mtime), 0o755 if status.st_mode & 0o100 else 0o644
            with io.BytesIO(file) if isinstance(file, bytes) else file.open("rb") as opened:
                archive.addfile(member, _Counted(opened, bar))


class _Counted:
    """A file that advances a progress bar before each read."""

    def __init__(self, file: IO[bytes], bar: Bar) -> None:
        self._file, self._bar = file, bar

    def read(self, size: int = -1) -> bytes:
        self._bar.advance(self._file.tell())
        return self._file.read(size)


def _file(host: str) -> Path:
    # The directory is hidden, so that no job takes it along if LAKESHORE_HOME is in a project.
    return settings.read().home / ".hosts" / f"{quote(host, safe='@')}.json"


def read_remembered(host: str) -> dict[str, Any]:
    """Return what was saved about a host."""
    try:
        return dict(json.loads(_file(host).read_bytes()))
    except (FileNotFoundError, ValueError, TypeError):  # after a power failure, the file may be empty
        return {}


def remember(host: str, **entries: Any) -> None:
    """Change some entries. Without any, forget the host."""
    file = _file(host)
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)  # --setup may export a token
    data = json.dumps(entries and read_remembered(host) | entries, default=str)
    posix.write_atomically(file, data.encode(), suffix=f".{os.getpid()}")


def confirm_size(address: SshAddress, what: str, n_bytes: int, alternative: str) -> None:
    """Raise `DispatchError` unless the amount of `what` is small, or the user agrees to it."""
    if n_bytes < LARGE_BYTES or address.is_local:
        return
    host, known = address.name, read_remembered(address.name)
    if known.get("yes") or n_bytes < known.get(what, 0) + LARGE_BYTES:
        return
    amount = f"about {size(n_bytes)} of {what} to {host}"
    answer = prompts.ask(f"lakeshore: copy {amount}? [y/N] ", False) if prompts.can_ask() else ""
    if answer.strip().lower() not in ("y", "yes"):
        raise DispatchError(
            f"copying {amount} needs your consent. To give it, connect to {host} with --yes (in Python: "
            f"yes=True). Alternatively, {alternative}."
        )
    remember(host, **{what: n_bytes})
