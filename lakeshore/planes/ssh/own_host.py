"""`OwnHost`: the plane of an agent, as a durable kernel on the agent's host sees it."""

from __future__ import annotations

import sys
import sysconfig
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from lakeshore import settings
from lakeshore.errors import NotSupported
from lakeshore.planes.http.access import Address, Secret
from lakeshore.planes.place import working_folder
from lakeshore.planes.ssh.address import LOCAL, SshAddress
from lakeshore.planes.ssh.command import Ssh
from lakeshore.planes.ssh.link import Link
from lakeshore.planes.ssh.plane import SshDispatch, _Known
from lakeshore.planes.ssh.protocol import Choices, Registration, SlurmOptions


def plane_at(address: str, namespace: str) -> SshDispatch:
    """Return the plane of a host. In a kernel on that very host, it needs no ssh."""
    wanted = SshAddress.read(address)
    if (name := settings.kernel_host()) is not None:
        own = SshAddress.read(name)
        is_same_user = None in (wanted.user, own.user) or wanted.user == own.user
        if wanted.is_local or (is_same_user and (wanted.host, wanted.port) == (own.host, own.port)):
            return OwnHost(namespace, wanted.directory)
    return SshDispatch(address, namespace=namespace)


class OwnHost(SshDispatch):
    """Uses the socket of the kernel's worker. Jobs get the kernel's own environment, which needs no copy.

    Parameters
    ----------
    directory : str, optional
        The directory in which jobs run. The default is the kernel's working directory.
    """

    def __init__(self, namespace: str, directory: str | None = None) -> None:
        self._ssh = Ssh(SshAddress(LOCAL, directory=directory and str(Path(directory).expanduser())))
        self._link = Link(self._ssh)  # it is never opened
        self._known = _Known()
        self._packages_stamp: int | None = None
        self._open(Address.read(settings.read().url or "", insecure=False), Secret(None), namespace, 30.0)

    @property
    def host(self) -> str:
        """The name by which the user knows this host."""
        return settings.kernel_host() or LOCAL

    @property
    def _directory(self) -> str | None:
        return self._ssh.address.directory or working_folder()

    def placement(self) -> dict[str, Any]:
        """Return where the agent runs the jobs of this kernel."""
        return super().placement() | {"directory": self._directory}

    def runs_in(self, folder: Path) -> bool:
        """Return whether jobs run in this very directory."""
        return self._directory == str(folder)

    def matching_files(self, folder: Path, versions: Mapping[str, tuple[int, float]]) -> set[str]:
        """Return no file, because sending one within the host costs little."""
        return set()

    def prepare(self) -> None:
        """Register the kernel's environment. If a package has changed, the next jobs get new workers."""
        with self._known.lock:
            stamp = Path(sysconfig.get_path("purelib")).stat().st_mtime_ns
            if stamp != self._packages_stamp:
                self._register_kernel(self._choices(), None, None)
                self._packages_stamp = stamp

    def _choices(self) -> Choices:
        """Return the options of the last `connect` in this kernel, or else those of the kernelspec."""
        known = self._known
        registered = self._status().environments
        own = known.registration or registered.get(known.earlier_id or "")
        return (own or registered[settings.client_environment() or ""]).choices

    def _register_kernel(self, choices: Choices, queue: str | None, slurm: SlurmOptions | None) -> None:
        self._register(sys.prefix, sys.prefix, choices, queue, slurm, None)
        assert self._known.status is not None
        self._known.registration = self._known.status.environments[choices.id_for(sys.prefix)]

    def _set_up(
        self, choices: Choices, queue: str, slurm: SlurmOptions | None, *, take_over: bool, kernel: str | None
    ) -> tuple[Registration, dict[str, SlurmOptions]]:
        known = self._known
        own = self._choices()
        choices = replace(
            choices, python=own.python, gpus=choices.gpus or own.gpus, setup=choices.setup or own.setup
        )
        self._register_kernel(choices, None if slurm is None else queue, slurm)
        assert known.registration is not None
        assert known.status is not None
        return known.registration, known.status.slurm

    def _leave(self, *, stop: bool, remove: bool) -> None:
        if stop:
            raise NotSupported(
                f"this kernel runs on {self.host}, so it cannot stop the agent there. Run `lakeshore "
                f"disconnect {self.host} --stop` in a terminal on your own machine."
            )
