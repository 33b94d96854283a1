"""A lab machine for tests: the real sshd, with its own user, host name and home directory.

ssh starts sshd as its ProxyCommand in new namespaces, so no port is opened and this machine's accounts are
not changed. The far user cannot read pytest's temporary directories.
"""

from __future__ import annotations

import contextlib
import functools
import os
import random
import shlex
import shutil
import signal
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

import psutil
import pytest

from support.waiting import wait_until

SSHD = "/usr/sbin/sshd"
SBATCH = "/usr/bin/sbatch"
ROOT = Path(__file__).parents[2]
# The far side uses this machine's package index, and never downloads a Python.
PASSED_ON = (
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "UV_INDEX_URL",
    "UV_DEFAULT_INDEX",
    "HTTPS_PROXY",
    "https_proxy",
)


def _is_public(path: Path) -> bool:
    return all(each.stat().st_mode & stat.S_IXOTH for each in (path, *path.parents))


def _host_python() -> str:
    """Return a Python of this version that the far user may run: this one's base, or else the system's."""
    base = Path(sys._base_executable).resolve()
    return str(base) if _is_public(base) else f"/usr/bin/{PYTHON_NAME}"


PYTHON_NAME = f"python3.{sys.version_info.minor}"
SYSTEM_PYTHON = _host_python()


@functools.cache
def missing() -> str | None:
    """Return why a lab machine cannot be started here, or None."""
    if not (Path(SSHD).exists() and shutil.which("ssh")):
        return "no sshd: install openssh-server"
    if sys.platform != "linux" or os.geteuid() != 0:
        return "a lab machine needs root on Linux, for its own user and host name"
    if subprocess.run(["unshare", "--mount", "--uts", "--net", "true"], capture_output=True).returncode:
        return "a lab machine needs namespaces, which this system forbids"
    if not Path(SYSTEM_PYTHON).exists():
        return f"a lab machine needs a {PYTHON_NAME} that all users may run"
    return None


needs_sshd = pytest.mark.skipif(missing() is not None, reason=missing() or "")


_machines: list[LabMachine] = []
"""All machines of this process. The closed ones have no files."""


class LabMachine:
    """The hosts of one user. `gpubox` exists from the start, and `add_host` adds others."""

    def __init__(self, *, internet: bool = True) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="lab-", dir="/tmp"))
        # In memory, because deleting tens of thousands of files takes a minute on some disks.
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "lab", self.folder], check=True)
        self.uid = random.SystemRandom().randrange(10**6, 10**8)
        self.home, self.bin = self.folder / "home", self.folder / "bin"
        self.bin.mkdir(mode=0o755)
        (self.bin / PYTHON_NAME).symlink_to(SYSTEM_PYTHON)
        self.home.mkdir(mode=0o700)
        os.chown(self.home, self.uid, self.uid)
        Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
        for key in ("host", "client"):
            subprocess.run(
                ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.folder / key], check=True
            )
        (self.folder / "known_hosts").write_text(f"lab {(self.folder / 'host.pub').read_text()}")
        self.config = self.folder / "ssh_config"
        self.config.write_text("")
        self.ssh = f"ssh -F {self.config}"
        self.agent = self.home / ".lakeshore" / "agent"
        self.add_host("gpubox", internet=internet)
        _machines.append(self)

    def reuse_packages(self) -> None:
        """Copy uv and the compiled packages of other machines, for tests that are not about installing.

        lakeshore names these directories by their content, and installs whatever is still missing.
        """
        self.run("umask 077; mkdir -p .lakeshore/agent/tools .lakeshore/agent/packages")
        for other in _machines:
            for source in (*other.agent.glob("tools/uv-*"), *other.agent.glob("packages/*")):
                target = self.agent / source.relative_to(other.agent)
                if target.exists():
                    continue
                if subprocess.run(["cp", "-a", source, target]).returncode:  # its machine has changed it
                    shutil.rmtree(target, ignore_errors=True)
                else:
                    subprocess.run(["chown", "-hR", f"{self.uid}:{self.uid}", target], check=True)

    def add_host(
        self,
        name: str,
        *,
        hostname: str | None = None,
        internet: bool = True,
        password: str | None = None,
        is_known: bool = True,
        mounts: dict[Path, Path] | None = None,
        network: int | None = None,
        variables: dict[str, str] | None = None,
    ) -> None:
        """Add a host. With `password`, it asks for that as a second factor. `mounts` are bound there.

        `network` is a process whose network namespace the host is in, as a login node of a cluster.
        """
        folder = self.folder / name
        folder.mkdir(mode=0o755)
        hashed = "*"
        if password is not None:
            hashed = subprocess.check_output(["openssl", "passwd", "-6", password], text=True).strip()
        account = f"faruser:{hashed}:{self.uid}:{self.uid}::{self.home}:/bin/bash\n"
        (folder / "passwd").write_text(Path("/etc/passwd").read_text() + account)
        variables = {name: os.environ[name] for name in PASSED_ON if name in os.environ} | (variables or {})
        variables |= {"PATH": f"{self.bin}:/usr/bin:/bin", "UV_PYTHON_DOWNLOADS": "never"}
        (folder / "sshd_config").write_text(
            f"HostKey {self.folder}/host\nAuthorizedKeysFile {self.folder}/client.pub\n"
            "StrictModes no\nUsePAM no\nAllowUsers faruser\nDisableForwarding yes\nLoginGraceTime 0\n"
            f"AuthenticationMethods publickey{',password' if password else ''}\n"
            "KexAlgorithms curve25519-sha256\n"  # the default takes 0.15 s of CPU time for each login
            "Subsystem sftp internal-sftp\n"
            f"SetEnv {' '.join(f'{name}={value}' for name, value in variables.items())}\n"
        )
        inside = f"hostname {hostname or name} && mount --bind {folder}/passwd /etc/passwd && "
        if network is None and Path(SBATCH).exists():  # only a cluster has SLURM
            mounts = {Path(os.devnull): Path(SBATCH), **(mounts or {})}
        inside += "".join(f"mount --bind {source} {target} && " for source, target in (mounts or {}).items())
        inside += f"exec {SSHD} -i -E {folder}/log -f {folder}/sshd_config"
        (folder / "login").write_text(
            f"[ ! -e {self.folder}/down ] || {{ echo 'Network is unreachable' >&2; exit 1; }}\n"
            f"exec {'' if network is None else f'nsenter --net --target {network}'} "
            f"unshare --mount --uts {'' if internet else '--net'} sh -c {shlex.quote(inside)}\n"
        )
        with self.config.open("a") as config:
            config.write(
                f"Host {name}\nUser faruser\nHostKeyAlias {'lab' if is_known else name}\n"
                f"ProxyCommand sh {folder}/login\nIdentityFile {self.folder}/client\nIdentitiesOnly yes\n"
                f"IdentityAgent none\nUserKnownHostsFile {self.folder}/known_hosts\n"
                "GlobalKnownHostsFile /dev/null\n"
            )
        # No name in a test may reach the network, not even a misspelled one.
        rest = self.config.read_text().replace("Host *\nProxyCommand false\n", "")
        self.config.write_text(f"{rest}Host *\nProxyCommand false\n")

    def distant_ssh(self, round_trip: float) -> str:
        """Return an ssh command with which each round trip to gpubox takes this many seconds."""
        link = Path(__file__).with_name("slow_link.py")
        proxy = f"{sys.executable} {link} {round_trip} sh {self.folder}/gpubox/login"
        return f"{self.ssh} -o {shlex.quote(f'ProxyCommand={proxy}')}"

    def run(self, command: str, host: str = "gpubox") -> str:
        """Run a shell command as the far user, and return its output."""
        return subprocess.run(
            [*self.ssh.split(), host, command], check=True, stdout=subprocess.PIPE, text=True, timeout=120
        ).stdout

    def add_gpus(self, count: int, *, filled: int | None = None) -> None:
        """Make nvidia-smi list GPUs. It answers no other question, unless somebody has `filled` one."""
        listing = "".join(f"GPU {n}: Test card (UUID: GPU-{n:08})\n" for n in range(count))
        answers = {"-L": listing}
        if filled is not None:
            lines = (f"{n}, GPU-{n:08}, {15000 if n == filled else 9}, 16000, [N/A]\n" for n in range(count))
            answers["--query-gpu=index,uuid,memory.used,memory.total,utilization.gpu"] = "".join(lines)
        cases = "".join(f"{flag}) printf '{text}';;\n" for flag, text in answers.items())
        (self.bin / "nvidia-smi").write_text(f'#!/bin/sh\ncase "$1" in\n{cases}*) exit 1;;\nesac\n')
        (self.bin / "nvidia-smi").chmod(0o755)

    def processes(self, *words: str) -> list[psutil.Process]:
        """Return the far user's processes that have these words among their arguments."""
        found = {}
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.uids().real == self.uid and process.status() != psutil.STATUS_ZOMBIE:
                    if set(words) <= set(process.cmdline()):
                        found[process] = process.ppid()
        # Until a new child has started its own program, it has the arguments of its parent.
        pids = {process.pid for process in found} if words else ()
        return [process for process, parent in found.items() if parent not in pids]

    def agents(self) -> list[psutil.Process]:
        return self.processes("lakeshore.agent", "serve")

    def workers(self) -> list[psutil.Process]:
        return self.processes("lakeshore.daemon")

    def cut(self) -> None:
        """Break every connection, by killing the processes of sshd that serve them."""
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.name().startswith("sshd") and process.uids().real == self.uid:
                    process.kill()

    @contextlib.contextmanager
    def offline(self):
        """Cut the connections, and refuse new ones during the block."""
        (self.folder / "down").touch()
        try:
            self.cut()
            yield
        finally:
            (self.folder / "down").unlink()

    def kill_all(self) -> None:
        """Kill the far user's processes, as a reboot would."""

        def killed_all() -> bool:
            rest = self.processes()
            for process in rest:
                with contextlib.suppress(psutil.Error):
                    process.send_signal(signal.SIGKILL)
            return not rest

        wait_until(killed_all)

    def close(self, mounts: Iterable[Path] = ()) -> None:
        """Kill the far user's processes, unmount `mounts`, and delete all files."""
        (self.folder / "down").touch()
        self.kill_all()
        for mount in (*mounts, self.folder):
            subprocess.run(["umount", "--lazy", mount], capture_output=True)  # sshfs may have done so
        for folder in (self.folder, *Path("/tmp").glob(f"lakeshore-*-{self.uid}")):
            shutil.rmtree(folder, ignore_errors=True)


def make_laptop(folder: Path, *packages: str, python: str = sys.executable) -> Path:
    """Create a small environment with lakeshore and these packages, and return its interpreter."""
    import uv

    subprocess.run([uv.find_uv_bin(), "venv", "--quiet", "--python", python, folder], check=True)
    install(folder / "bin" / "python", "-e", str(ROOT), *packages)
    return folder / "bin" / "python"


def install(python: Path, *arguments: str) -> None:
    """Install packages into an environment, as `%pip install` would."""
    import uv

    subprocess.run(
        [uv.find_uv_bin(), "pip", "install", "--quiet", "--python", python, *arguments], check=True
    )
