"""The machines on which kernels run: this one, or a host with an agent. All methods block."""

from __future__ import annotations

import base64
import contextlib
import io
import math
import os
import shlex
import sysconfig
import time
from abc import ABC, abstractmethod
from dataclasses import asdict, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

from lakeshore import settings, wire
from lakeshore.errors import DispatchError, PlaneUnavailable
from lakeshore.kernel.client.records import kernels_folder
from lakeshore.kernel.client.specs import Spec
from lakeshore.kernel.host.address import runs_elsewhere
from lakeshore.kernel.host.dock import READY
from lakeshore.kernel.host.visits import VISITS, Survey
from lakeshore.kernel.options import KernelFolder, KernelOptions
from lakeshore.kernel.packets import unpacker
from lakeshore.planes import kernel_queues
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.default import open_plane
from lakeshore.planes.hosted import host_of
from lakeshore.planes.place import environment_id, machine_id, short_id
from lakeshore.planes.ssh.address import LOCAL
from lakeshore.planes.ssh.login import KernelVariables
from lakeshore.planes.ssh.protocol import VARIABLES
from lakeshore.states import State
from lakeshore.worker import launch, record

if TYPE_CHECKING:
    from lakeshore.planes.ssh.command import Session, Ssh
    from lakeshore.planes.ssh.plane import SshDispatch

_SAVE_GRACE: Final = "10m"
"""The time that a kernel gets to save itself when its worker is stopped."""
_NOT_OF_LOGIN: Final = ("JPY_", "PYTHONHOME", "PYTHONPATH")


class Site(ABC):
    """The machine of one kernelspec."""

    def __init__(self, spec: Spec) -> None:
        self.spec = spec

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        if "plane" in vars(self):
            self.plane.close()

    @property
    @abstractmethod
    def plane(self) -> Plane:
        """The plane that has the kernels' jobs."""

    @abstractmethod
    def visit(self, verb: str, *ids: str) -> list[Any]:
        """Return the result of one of the `VISITS` for each kernel."""

    @abstractmethod
    def provide_worker(self, queue: str) -> str | None:
        """See to it that a job gets a worker, and return what it waits for. Raise an error if it is stuck."""

    @cached_property
    def variables(self) -> str:
        """The text of the `KernelVariables`, or an empty string. Another machine only gets the named ones."""
        named = {name: os.environ.get(name) for name in self.spec.env}
        login = {}
        if self.spec.host in (None, LOCAL):
            names = os.environ.keys() - named  # SLURM stores the environment of its jobs
            login = {name: os.environ[name] for name in sorted(names) if not name.startswith(_NOT_OF_LOGIN)}
        return KernelVariables(named, login).to_text() if named or login else ""

    def runs_elsewhere(self, id: str) -> bool:
        """Return whether a local kernel is running on another machine with the same home directory."""
        return self.spec.host is None and runs_elsewhere(KernelFolder(kernels_folder() / id))

    def is_stranded(self, row: JobRow) -> bool:
        """Return whether a kernel's job waits for a worker that nothing will start."""
        return False

    def surveys(self, *ids: str) -> list[Survey]:
        """Return the state of the directory of each kernel."""
        return [Survey(*fields) for fields in self.visit("survey", *ids)]

    def python_version(self) -> str:
        """Return the version of Python that the kernels run, such as ``"3.11"``."""
        return sysconfig.get_python_version()

    def queue_of(self, id: str) -> str:
        """Return the queue of a kernel."""
        return kernel_queues.queue_of(self.spec.name, id)

    def submit(self, job: str, options: KernelOptions) -> None:
        """Submit the job of a kernel."""
        from lakeshore.functions.thunk import thunk
        from lakeshore.kernel.host.job import keep_kernel

        origin = {
            "notebook": options.notebook,
            "source": "# The kernel of a notebook. To list or stop kernels, use `lakeshore kernel`.",
            "folder": options.started_in,
            "machine": machine_id(),
            "environment": environment_id(),
        }
        call = thunk(keep_kernel, **asdict(options)).with_options(
            name=f"kernel {Path(options.notebook or options.id).name}"[:60], retries=3, transport="ref"
        )
        envelope = call.with_cfg(logging=None, shown=[wire.pack([]), wire.pack({})]).__envelope__(
            id=job, plane=None
        )
        envelope.fn["src_hash"] = None  # the job may outlast an upgrade
        envelope.cfg["origin"] = origin | (host_of(self.plane).placement() or {})
        self.plane.submit(self.queue_of(options.id), envelope.to_bytes(), id=job)


class ThisMachine(Site):
    """Runs each kernel in a detached worker of the local store, with the relay's environment variables."""

    @cached_property
    def plane(self) -> Plane:
        """The local store, even if LAKESHORE_URL sends the notebook's own jobs elsewhere."""
        from lakeshore.planes.sqlite.files import refuse_network

        own = replace(settings.read(), url=None)
        try:
            if not own.allow_network_fs:
                refuse_network(own.home)
        except PlaneUnavailable:  # a kernel's own directory has all that must outlast a reboot
            from lakeshore.kernel.host.job import stores_folder

            own = replace(own, home=stores_folder() / short_id(str(own.home), machine_id()))
        return open_plane(own)

    def visit(self, verb: str, *ids: str) -> list[Any]:
        """Visit the directories."""
        return [VISITS[verb](KernelFolder(kernels_folder() / id)) for id in ids]

    def is_stranded(self, row: JobRow) -> bool:
        """Return whether a waiting job belongs to another environment, as after an upgrade of Python."""
        is_lost = row["state"] == State.RUNNING and (row["lease_expires_at"] or math.inf) < time.time()
        envelope = self.plane.envelope(row["id"]) if is_lost or row["state"] == State.QUEUED else None
        if envelope is None:
            return False
        owner = wire.Envelope.from_bytes(envelope).cfg["origin"]["environment"]
        served = [each.environment for each in record.living(self.plane, row["queue"]).values()]
        return owner not in (environment_id(), *served)

    def provide_worker(self, queue: str) -> None:
        """Start the kernel's worker, unless it is running."""
        path = record.path_of(self.plane, queue, environment_id())
        path.parent.mkdir(mode=0o700, exist_ok=True)
        record.remove_ended_kernels(path.parent, lambda each: each.with_suffix(".log"))
        attempt = launch.Launch(
            path=path,
            log=path.with_suffix(".log"),
            wanted=launch.automatic_record(queue, environment_id()),
            daemon=launch.Daemon(file=capabilities(self.plane).path, grace=_SAVE_GRACE),
            variables=os.environ,
            folder=None,
        )
        try:
            attempt.start_orphan()
        except launch.StartsFailed:
            last = record.last_output(attempt.log)[-1]
            raise DispatchError(f"the kernel's worker cannot start: {last} (see {attempt.log}).") from None


class Host(Site):
    """A machine or a cluster that is reached with ssh."""

    _is_prepared = False

    @cached_property
    def plane(self) -> SshDispatch:
        """The plane of the host's agent."""
        from lakeshore.planes.ssh.plane import SshDispatch

        return SshDispatch(self.spec.host or "", namespace=settings.read().namespace)

    @property
    def _ssh(self) -> Ssh:
        return self.plane._ssh

    def prepare(self, *, take_over: bool = False) -> None:
        """Bring the host's copy of this environment up to date, and start its agent."""
        from lakeshore.operations.connect import set_up_host

        if self._is_prepared:
            self.plane.prepare()
            return
        spec = self.spec
        options = asdict(replace(spec, idle=None if spec.slurm is None else spec.idle))
        del options["name"], options["env"], options["saves"]
        options["kernel"] = kernel_queues.group_of(spec.name)
        self.plane = set_up_host(**options, take_over=take_over).plane
        self._is_prepared = True

    def prepare_again(self) -> None:
        """Prepare a host that may have lost its disk."""
        self._is_prepared = False
        self.prepare()

    def _send_variables(self, id: str) -> None:
        if self.variables:
            self.plane._request("start", VARIABLES, {"kernel": id, "text": self.variables})

    def submit(self, job: str, options: KernelOptions) -> None:
        """Prepare the host, and submit the job of a kernel."""
        self.prepare()
        self._send_variables(options.id)
        super().submit(job, replace(options, directory=self.plane.placement()["directory"]))

    def provide_worker(self, queue: str) -> str:
        """Return what the agent is doing about a kernel's job."""
        with contextlib.suppress(DispatchError):  # the agent may be new
            self._send_variables(queue.rpartition(":")[2])
        note = self.plane.worker_note(queue)
        if note.is_stuck:
            self._is_prepared = False  # connecting again gives SLURM another try
            raise DispatchError(f"{note.text}.")
        return note.text if note.is_delayed else f"the kernel is starting on {self.plane.host}"

    def python_version(self) -> str:
        """Prepare the host, and return the version in the kernelspec's environment."""
        self.prepare()
        destination = self.plane.destination()
        assert destination is not None
        return ".".join(destination.inventory.python.split(".")[:2])

    @property
    def directory(self) -> str | None:
        """The directory in which kernels run, or None for the counterpart of the notebook's."""
        address = self._ssh.address
        if address.is_local:
            return str(Path(self.spec.cd or address.directory or ".").expanduser().absolute())
        return address.within(self.spec.cd).directory if self.spec.cd else address.directory

    @property
    def is_in_place(self) -> bool:
        """Whether kernels run within the notebook's own directory, as for a notebook on the cluster."""
        return self._ssh.address.is_local and Path(self.directory or "").resolve().is_relative_to(Path.cwd())

    def start(self, arguments: str, *, is_lasting: bool = False) -> Session:
        """Start one of the processes of a kernel. See `Ssh.start`."""
        python = '"$(cd "$home/current" && pwd -P)/bin/python"'
        return self._ssh.start(f"exec {python} -P -m lakeshore.kernel {arguments}", is_lasting=is_lasting)

    def dock(self, id: str, repairs: bool = False) -> Session:
        """Start a dock. Install lakeshore if the host lacks it, but a second time only if this `repairs`."""
        with contextlib.ExitStack() as stack:
            session = self.start(f'dock "$home"/kernels/{shlex.quote(id)}', is_lasting=True)
            stack.callback(session.close)
            session.begin(None)
            if READY in iter(lambda: session.read_line(None), None):
                stack.pop_all()
                return session
            error = session.failure()
        if (self._is_prepared and not repairs) or not error.is_of_script:
            raise error
        self.prepare_again()
        return self.dock(id)

    def visit(self, verb: str, *ids: str) -> list[Any]:
        """Visit the directories through ssh."""
        with contextlib.closing(self.start(f'visit "$home/kernels" {shlex.join([verb, *ids])}')) as session:
            session.begin(None)
            printed = session.output.read()
            if session.wait() != 0:
                raise session.failure()
        return list(next(unpacker(io.BytesIO(base64.b64decode(printed.rpartition(b"\n")[2])))))


def site_of(spec: Spec) -> Site:
    """Return the machine of a kernelspec."""
    return ThisMachine(spec) if spec.host is None else Host(spec)
