"""`SshDispatch`: the plane of an agent on another machine."""

from __future__ import annotations

import functools
import json
import math
import shlex
import sys
import time
import weakref
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from lakeshore.analysis.modules import find_own
from lakeshore.base.locks import Lock
from lakeshore.errors import DispatchError, NotSupported, PlaneUnavailable
from lakeshore.inventory import Inventory, current_inventory
from lakeshore.planes.hosted import Destination, WorkerNote
from lakeshore.planes.http import HttpDispatch
from lakeshore.planes.http.access import Address, Secret
from lakeshore.planes.place import environment_id, short_id
from lakeshore.planes.requirements import PYTHON, Difference, Requirements, listed, worker_advice
from lakeshore.planes.ssh import host, protocol
from lakeshore.planes.ssh.address import SshAddress
from lakeshore.planes.ssh.command import Ssh, SshFailed
from lakeshore.planes.ssh.link import Link, agent_script
from lakeshore.planes.ssh.login import Login
from lakeshore.planes.ssh.protocol import (
    NOT_INSTALLED,
    NOT_STARTED,
    Choices,
    Registration,
    SlurmOptions,
    Status,
)
from lakeshore.planes.store import engine
from lakeshore.version import __version__

if TYPE_CHECKING:
    from lakeshore.planes.ssh.packages import Environment

_PROBLEMS_SECONDS: Final = 2.0
"""How long the agent's problems are cached, since every panel asks for them."""
_WITHOUT_SLURM: Final = (
    "this host has SLURM, but your jobs will run directly on the host, without SLURM. If the host is a "
    "login node, connect with --slurm instead"
)
_NEW_LOGIN: Final = (
    "the host's environment variables have changed, so the next jobs get new workers. Running jobs continue"
)
_MATCHING_FILES: Final = """\
import json, os, sys
request = json.load(sys.stdin)
own = request["directory"]
work = os.path.join(sys.argv[1], "work")
folder = os.path.realpath(os.path.expanduser(own or os.path.join(work, "notebooks", *request["folder"])))
try:
    with open(os.path.join(work, ".lakeshore", "copies.json")) as file:
        copies = json.load(file)
except FileNotFoundError:
    copies = {}
for index, (name, (size, time)) in enumerate(request["files"].items()):
    path = os.path.normpath(os.path.join(folder, name))
    try:
        found = os.stat(path)
    except OSError:
        continue
    is_copy = copies.get(path) and abs(found.st_mtime - copies[path][1]) < 0.001
    if not is_copy and found.st_size == size and (own or abs(found.st_mtime - time) < 0.001):
        print(index)
"""
_REMOVE: Final = """\
cd "$home" 2>/dev/null || exit 0
rm -rf current environments.json slurm.json stopped environments packages tools cache tmp logs worker-home
rm -rf work/.lakeshore/shelf
"""


class SshDispatch(HttpDispatch):
    """A plane on another machine, reached with ssh. `lakeshore.connect` sets up the machine and returns one.

    Creating the object does not connect. The link opens on first use, and reopens after an outage. Jobs run
    in the host's copy of this Python environment, which is updated before a submit if a package has changed.

    Parameters
    ----------
    address : str
        ``ssh://[USER@]HOST[:PORT][/DIRECTORY]``. HOST is any name that ssh accepts, including an alias in
        ``~/.ssh/config``. Jobs run in DIRECTORY, which may start with ``~``.
    namespace : str
        The namespace, default ``"default"``.
    timeout : float
        How long a call is retried while the host is unreachable, in seconds (default 30).

    Raises
    ------
    DispatchError
        If the address is invalid. The error is also a `ValueError`.
    """

    def __init__(self, address: str, *, namespace: str = "default", timeout: float = 30.0) -> None:
        self._ssh = Ssh(SshAddress.read(address))
        self._link, self._known = Link(self._ssh), _Known()
        url = f"ssh://{self._ssh.address.name}"
        self._open(Address(url, loopback=True, secure=False), Secret(None), namespace, timeout, self._link)
        weakref.finalize(self._client.connection, self._link.close)

    @property
    def trusted(self) -> bool:
        """Always True, because only the user's own account on the host can reach the agent."""
        return True

    @property
    def host(self) -> str:
        """The host, as it was passed to `lakeshore.connect`."""
        return self._ssh.address.name

    @property
    def url(self) -> str:
        """The address of the plane."""
        return self._ssh.address.url

    def __repr__(self) -> str:
        return f"SshDispatch({self.url!r}, namespace={self.namespace!r})"

    def close(self) -> None:
        """Close the link. The agent and its jobs keep running."""
        super().close()
        self._link.close()

    def placement(self) -> dict[str, Any]:
        """Return where the agent runs the jobs of this process. See `HostedPlane.placement`."""
        placement: dict[str, Any] = {"machine": None, "directory": self._ssh.address.directory}
        if (own := self._known.registration) is not None:  # `prepare` has been called
            placement |= {"environment": own.choices.id_for(own.client), "python": own.choices.python}
        elif self._known.earlier_id is not None:
            placement["environment"] = self._known.earlier_id
        return placement

    def worker_note(self, queue: str) -> WorkerNote:
        """Return what the agent is doing about a queue without a worker. See `HostedPlane.worker_note`."""
        known = self._known
        if known.status is None or time.monotonic() > known.status_at + _PROBLEMS_SECONDS:
            known.status_at = time.monotonic()
            known.status = self._status()
        if (problem := known.status.problems.get(queue)) is not None:
            return WorkerNote(f"the agent on {self.host} cannot start a worker: {problem}", is_stuck=True)
        if (delay := known.status.delays.get(queue)) is not None:
            return WorkerNote(delay, is_stuck=False, is_delayed=True)
        return WorkerNote(f"the agent on {self.host} starts a worker when a job is ready", is_stuck=False)

    def destination(self) -> Destination | None:
        """Return the host's environment for this process's jobs. See `HostedPlane.destination`."""
        own = self._known.registration
        if own is None:
            return None
        inventory = Inventory.from_data(own.inventory)
        roots = self._known.environment.editable_roots() if self._known.environment else []
        sent = {root.stem for root in roots if find_own(root.stem)}  # each job brings them
        inventory = replace(inventory, modules=inventory.modules | self._known.modules | sent)
        return Destination(self.host, inventory, functools.partial(_advice, own))

    def runs_in(self, folder: Path) -> bool:
        """Return whether jobs run in this very directory, as they do for a notebook on the cluster."""
        address = self._ssh.address
        return address.is_local and address.directory == str(folder)

    def matching_files(self, folder: Path, versions: Mapping[str, tuple[int, float]]) -> set[str]:
        """Return the files that the jobs from `folder` find on the host with the given size and time.

        A user's own copy in the directory of ``--cd`` need not have the same time. The copies that were
        sent with a running job do not count, because they are removed when it ends.
        """
        request = {"directory": self._ssh.address.directory, "folder": folder.parts[1:], "files": versions}
        script = f'exec "$home/current/bin/python" -I -c {shlex.quote(_MATCHING_FILES)} "$home"'
        lines = self._ssh.run(script, send=lambda file: file.write(json.dumps(request).encode()))
        names = list(versions)
        return {names[int(line)] for line in lines if line.isdigit()}

    def confirm_files(self, n_bytes: int) -> None:
        """Ask the user before a job takes gigabytes of files to the host."""
        instead = "exclude files in .lakeshoreinclude, or use the host's own copy with `connect --cd`"
        host.confirm_size(self._ssh.address, "the job's files", n_bytes, instead)

    def prepare(self) -> None:
        """Update the host's copy of this Python environment if a package has changed.

        Raises
        ------
        PlaneUnavailable
            If this environment was never connected to the host.
        """
        known = self._known
        with known.lock:
            if known.environment is not None and known.environment.is_current:
                return
            status = self._status()
            own = known.registration or status.environments.get(known.earlier_id or "")
            own = own or next(
                (each for each in reversed(status.environments.values()) if each.client == _client()), None
            )
            if own is None:
                raise PlaneUnavailable(
                    f"{self.host} cannot run the job, because this Python environment ({sys.prefix}) has "
                    f"not been copied there. To copy it, run `%lakeshore connect {self.host}` in a "
                    f"notebook, or `lakeshore connect {self.host}` in a terminal."
                )
            self._synchronize(status, own.choices, None, None, None)

    def _set_up(
        self, choices: Choices, queue: str, slurm: SlurmOptions | None, *, take_over: bool, kernel: str | None
    ) -> tuple[Registration, dict[str, SlurmOptions]]:
        """Install what is missing on the host, and start its agent and the workers of a queue.

        Return the host's copy of this environment, and `Status.slurm`.
        """
        self._link.take_over, self._link.resumes = take_over, True
        self._known.slurm = slurm
        try:
            self._link.open()
            status = self._status()
        except SshFailed as error:
            if error.status not in (NOT_INSTALLED, NOT_STARTED):
                raise
            status = None
        except PlaneUnavailable as error:
            if not self._link.is_open:
                raise
            raise PlaneUnavailable(
                f"the agent on {self.host} is running, but does not respond. To restart it, connect with "
                "--take-over. Restarting the agent does not delete any jobs."
            ) from error
        with self._known.lock:
            self._synchronize(status, choices, queue, slurm, kernel)
        own, status = self._known.registration, self._known.status
        assert own is not None
        assert status is not None
        return own, status.slurm

    def _synchronize(
        self,
        status: Status | None,
        choices: Choices,
        queue: str | None,
        slurm: SlurmOptions | None,
        kernel: str | None,
    ) -> None:
        """Make the host's copy match this environment. With a `queue`, also start its workers."""
        from lakeshore.planes.ssh.packages import Environment  # commands that only read do not need it

        environment, id = Environment(), choices.id_for(_client())
        digest = environment.digest(choices.python)
        own = before = None if status is None else status.environments.get(id)
        if own is None or own.digest != digest:
            self._install(environment, choices, status, needs_slurm=slurm is not None)
            own = None
        is_this_python = self._ssh.address.is_local and choices.python == sys.executable
        if own is None or queue is not None or is_this_python:  # the agent lists the packages again
            has_slurm = self._register(_client(), digest, choices, queue, slurm, kernel)
            status = self._known.status
            assert status is not None
            own = status.environments[id]
            is_on_login_node = has_slurm and not (status.slurm or own.devices)
            notes = (*own.notes, *_comparison(own), *([_WITHOUT_SLURM] if is_on_login_node else []))
            # Each new kernel connects, and its first cell need not repeat what `kernel add` has said.
            is_repeated = kernel is not None and before is not None and before.digest == digest
            for note in () if is_repeated else notes:
                self._ssh.report(note)
            if before is not None and before.login not in ("", own.login):
                self._ssh.report(_NEW_LOGIN)
            if queue is not None and own.devices:
                self._check_frameworks(id)
        self._known.environment, self._known.registration = environment, own

    def _register(
        self,
        client: str,
        digest: str,
        choices: Choices,
        queue: str | None,
        slurm: SlurmOptions | None,
        kernel: str | None,
    ) -> bool:
        """Register an environment, and note the agent's state. Return whether the host has SLURM."""
        body: dict[str, Any] = {
            "client": client,
            "digest": digest,
            "choices": asdict(choices),
            "queue": queue,
            "directory": self._ssh.address.directory,
            "slurm": slurm and asdict(slurm),
            "kernel": kernel,
        }
        if queue is not None and not self._ssh.address.is_local:
            body["login"] = Login.on(self._ssh).to_text()
        seconds = protocol.SETUP_SECONDS if choices.setup else 0.0
        reply = self._patient(seconds)._request("connect", protocol.REGISTER, body).body
        if "refused" in reply:
            raise DispatchError(f"on {self.host}: {reply['refused'].removesuffix('.')}.")
        self._known.status = Status.read(reply)
        self._known.modules = frozenset(reply["modules"])
        return bool(reply.get("has_slurm"))

    def _check_frameworks(self, id: str) -> None:
        """Warn if PyTorch or JAX does not see the GPUs in the host's copy of this environment."""
        reply = self._patient(protocol.CHECK_SECONDS)._request("connect", protocol.CHECK, {"id": id})
        for note in reply.body["notes"]:
            self._ssh.report(note)

    def _patient(self, seconds: float) -> HttpDispatch:
        """Return this plane for a request on which the agent may work for this long."""
        return self.with_timeout(self.timeout + seconds)

    def _install(
        self, environment: Environment, choices: Choices, status: Status | None, *, needs_slurm: bool
    ) -> None:
        """Build the environment. Upgrade the agent to its lakeshore, unless the agent has a newer one."""
        from packaging.version import Version

        from lakeshore.planes.ssh.host import Host
        from lakeshore.planes.ssh.install import environment_of_agent, install
        from lakeshore.planes.ssh.setup import Setup

        host = Host(self._ssh)
        if needs_slurm and not host.has_slurm:
            raise NotSupported(
                f"--slurm requires the sbatch command, but sbatch was not found on {self.host}. Connect to "
                "one of the cluster's login nodes with `connect HOST --slurm ...`, or omit --slurm to run "
                f"jobs directly on {self.host}."
            )
        slurm = self._known.slurm
        setup = Setup(self._ssh, (slurm or choices).setup, is_for_slurm=slurm is not None)
        install(host, environment, choices.python, self._ssh.report, setup)
        if status is not None:
            is_newer = (status.schema, Version(status.version)) > (
                engine.newest("sqlite"),
                Version(__version__),
            )
            if is_newer or status.code == environment.code:
                return
            self._ssh.report("upgrading the agent; its jobs keep running")
        target = environment_of_agent(host, environment, choices.python, self._ssh.report)
        host.run(f"echo {environment.code} >{target}/code; ln -sfn {target} current")
        if status is not None:
            self._ssh.run(agent_script("stop"))
            self._link.close()
        self._link.open()

    def _status(self) -> Status:
        return Status.read(self._request("status", protocol.STATUS).body)

    def _leave(self, *, stop: bool, remove: bool) -> None:
        """Close the plane and log out. For the options, see `lakeshore.disconnect`."""
        self.close()
        try:
            if stop:
                self._ssh.run(agent_script("stop --workers", ": >stopped"))
        except SshFailed as error:
            if error.status != NOT_INSTALLED:
                if error.is_of_script:
                    self._ssh.run('rm -f "$home/stopped"')
                raise
        if remove:
            self._ssh.report("deleting the installed files")
            self._ssh.run(_REMOVE)
        self._ssh.log_out()

    def page_link(self) -> str:
        """Raise `NotSupported`, because the agent has no port that a browser could open."""
        raise NotSupported(
            f"the agent on {self.host} has no web page, because a browser cannot connect to an agent. To "
            "list the jobs, use `lakeshore ls` or `%lakeshore ls` instead."
        )


def _comparison(own: Registration) -> list[str]:
    """Describe how an existing environment on the host differs from this one."""
    if own.choices.python is None:
        return []
    differences = Requirements.like(current_inventory()).unmet(Inventory.from_data(own.inventory))
    versions = [each for each in differences if each.found is not None]
    lines = [f"{own.choices.python} has {listed(versions)}"] if versions else []
    if n_missing := len(differences) - len(versions):
        lines.append(
            f"{own.choices.python} lacks {n_missing} of this environment's packages. You get a warning if a "
            "job uses one of them"
        )
    return lines


def _advice(own: Registration, differences: Sequence[Difference]) -> str:
    """Return how to remove differences from the host's environment."""
    if own.choices.python is None:
        if all(not each.wanted for each in differences):
            return "To fix this, install the package on this machine. The next submit copies it to the host"
        return (
            "To fix this, switch this machine to a version that the package index also offers for the "
            "host's platform. Alternatively, prepare an environment on the host and connect with --python "
            "PATH"
        )
    if any(each.name == PYTHON for each in differences):
        return "To fix this, connect without --python, so that lakeshore copies this environment to the host"
    place = f"the environment {own.choices.python} on the host"
    return f"{worker_advice(differences, place)}, and connect again"


@functools.cache
def _client() -> str:
    """Return the id of this Python environment. It differs between machines, but not between networks."""
    try:
        machine = Path("/etc/machine-id").read_text("ascii")
    except OSError:  # macOS, whose host name depends on the network
        machine = str(Path.home().stat().st_ino)
    return short_id(machine, environment_id())


class _Known:
    """What is known about the host. The planes that `with_timeout` returns share this object.

    Attributes
    ----------
    environment : Environment or None
        The state of this environment when the host's copy last matched it.
    registration : Registration or None
        That copy.
    earlier_id : str or None
        The id of the registration that a restored kernel had in its previous process.
    slurm : SlurmOptions or None
        The options with which this process has connected.
    modules : frozenset of str
        The modules in the directory in which jobs run.
    status : Status or None
        The agent's state, which is not older than the monotonic time `status_at`.
    """

    def __init__(self) -> None:
        self.lock = Lock()
        self.environment: Environment | None = None
        self.registration: Registration | None = None
        self.earlier_id: str | None = None
        self.slurm: SlurmOptions | None = None
        self.modules: frozenset[str] = frozenset()
        self.status: Status | None = None
        self.status_at = -math.inf
