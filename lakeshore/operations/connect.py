"""Make another machine the default plane, and leave it again."""

from __future__ import annotations

import contextlib
import os
import shlex
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.base.text import duration, plural
from lakeshore.errors import DispatchError
from lakeshore.planes import default
from lakeshore.planes.contract import check_name, check_number, check_whole
from lakeshore.planes.place import working_folder

if TYPE_CHECKING:
    from lakeshore.planes.ssh.plane import SshDispatch
    from lakeshore.planes.ssh.protocol import SlurmOptions


HELP: Final = {
    "host": "the host, as you would pass it to ssh, such as gpubox or me@gpubox.example.org; omit it with "
    "--slurm if this machine is part of the cluster",
    "queue": "start the workers of this queue now; other queues get workers when they have a job",
    "python": "use this interpreter or environment on the host, instead of copying the local environment",
    "cd": "run jobs in this directory on the host; use this if your data is already there",
    "gpus": "use only these GPUs, such as 0,1 (default: all)",
    "workers": "number of workers per GPU, or in total on a host without GPUs",
    "gpus_per_worker": "number of GPUs that each worker, and therefore each job, can use",
    "slurm": "run the queue's jobs in SLURM allocations with these sbatch options, such as "
    '"--gres=gpu:1 --time=8:00:00"',
    "allocations": "with --slurm: maximum number of allocations for the queue (default: 4)",
    "idle": "with --slurm: end an allocation after it has been idle for this long (default: 5m)",
    "setup": 'shell commands that prepare the environment of the workers, such as "module load cuda"',
    "take_over": "take over the stored jobs from an agent that has stopped working; that agent may be on "
    "this host, or on another host with the same home directory",
    "forget": "forget the options and the consent that earlier connections to this host have given",
    "yes": "do not ask before copying gigabytes of packages or files to this host, now or later",
    "stop": "also stop the agent, its workers and its allocations; running jobs return to their queues",
    "remove": "like --stop, but also delete what was installed on the host; stored jobs are kept",
}
"""The help for each option of the commands and the magics."""
_REMEMBERED: Final = ("python", "cd", "gpus", "workers", "gpus_per_worker", "setup")


class Connection(NamedTuple):
    """The result of `open_connection`: the plane, and a sentence that describes it."""

    plane: SshDispatch
    text: str


def connect(
    host: str | None = None,
    *,
    queue: str = "gpu",
    python: str | None = None,
    cd: str | None = None,
    gpus: str | Iterable[int | str] | None = None,
    workers: int | None = None,
    gpus_per_worker: int | None = None,
    slurm: str | None = None,
    allocations: int | None = None,
    idle: float | None = None,
    setup: str | None = None,
    take_over: bool = False,
    forget: bool = False,
    yes: bool = False,
) -> SshDispatch:
    """Run jobs on another machine or a SLURM cluster, which only needs to accept ssh logins.

    This copies the Python environment to the host, starts an agent there that stores the jobs and starts
    workers, and makes the host the default plane of this process. Jobs keep running when this process exits.
    Calling it again is fast. It picks up changes to the host's login environment, and restarts or upgrades
    the agent if necessary. Without options, it uses those of the last connection to the same host.

    Parameters
    ----------
    host : str, optional
        ``[USER@]HOST[:PORT]``, where HOST is any name that ssh accepts. ``"localhost"`` is this machine,
        without ssh, and is the default with `slurm`. Jobs then use this environment and directory.
    queue : str
        The queue whose workers start immediately, default ``"gpu"``. The workers of other queues start when
        they have a job. With `slurm`, it is the queue that the options are for.
    python : str, optional
        An interpreter or environment on the host to use instead of a copy of this environment.
    cd : str, optional
        The directory on the host in which jobs run, for data that is already there.
    gpus : str or iterable, optional
        The GPUs to use, such as ``"0,1"`` or ``[0, 1]``. The default is all of them.
    workers : int, optional
        The number of workers for each GPU, or in total on a host without GPUs. The default is 1.
    gpus_per_worker : int, optional
        The number of GPUs that each worker sees, default 1.
    slurm : str, optional
        Options for sbatch, such as ``"--gres=gpu:1 --time=8:00:00"``. The agent requests allocations with
        them while jobs wait. It remembers the options, and from then on runs no job on the host itself.
    allocations : int, optional
        With `slurm`, the maximum number of allocations for the queue, default 4.
    idle : float, optional
        With `slurm`, the seconds without a job after which an allocation ends, default 300.
    setup : str, optional
        Bash commands that prepare the workers' environment variables, such as ``"module load cuda"``. With
        `slurm`, each allocation runs them.
    take_over : bool
        Take the store from an agent that does not respond, or that ran on another machine with the same home
        directory. Use it only if that agent has stopped working.
    forget : bool
        Forget the options and the consent of earlier connections to this host.
    yes : bool
        Do not ask before copying gigabytes of packages or files to this host, now or later.

    Returns
    -------
    SshDispatch
        The new default plane.

    Raises
    ------
    PlaneUnavailable
        If ssh or the agent fails. After any error, the default plane is unusable until `connect` succeeds or
        `disconnect` is called, so that no job runs on this machine by accident.
    DispatchError
        If the host would get gigabytes of packages, and the user does not agree or cannot be asked.
    NotSupported
        If Python or a package that lakeshore needs is not available for the host, or if this machine runs
        Windows. Use WSL there.
    ValueError
        If an argument is invalid.

    Examples
    --------
    >>> lakeshore.connect("gpubox")
    >>> id = lakeshore.SyncQueue("gpu").submit(thunk(train, 0.1))
    """
    return open_connection(**locals()).plane


def block_local_plane() -> None:
    """Make the default plane unusable until a connection succeeds, so that no job runs here by accident."""
    if not hasattr(os, "fork"):  # on Windows, no connection can succeed
        return
    default.block_default_plane(
        "the last attempt to connect to another machine has not succeeded, so there is nowhere to send "
        "jobs. Connect again, or run `%lakeshore disconnect` (in Python: `lakeshore.disconnect()`) to use "
        "this machine."
    )


def open_connection(host: str | None, *, forget: bool, yes: bool, **options: Any) -> Connection:
    """Connect as `connect` does, and also describe the connection. The options are those of `set_up_host`."""
    block_local_plane()
    posix.require("connect", "Install lakeshore and Jupyter there, and connect again.")
    from lakeshore.planes.ssh.address import LOCAL, SshAddress
    from lakeshore.planes.ssh.command import Ssh
    from lakeshore.planes.ssh.host import read_remembered, remember

    address = SshAddress.read(LOCAL if host is None else host)
    if forget:
        remember(address.name)
    if yes:
        remember(address.name, yes=True)
    options["cd"] = address.directory if options["cd"] is None else options["cd"]
    is_plain = all(options[name] is None for name in (*_REMEMBERED, "slurm"))
    if is_plain and host is not None:
        options |= _recalled(read_remembered(address.name), Ssh(address).report)
    if isinstance(options["gpus"], Iterable) and not isinstance(options["gpus"], str):
        options["gpus"] = ",".join(map(str, options["gpus"]))
    defaults: dict[str, Any] = {name: 1 for name in ("workers", "gpus_per_worker") if options[name] is None}
    connection = set_up_host(host, **options | defaults)
    if not is_plain:  # the cluster itself keeps each queue's --slurm, with its --setup
        given = {name: options[name] for name in _REMEMBERED if name != "setup" or options["slurm"] is None}
        remember(address.name, options=given, folder=working_folder())
    default.set_default_plane(connection.plane)
    return connection


def _recalled(known: dict[str, Any], report: Callable[[str], None]) -> dict[str, Any]:
    """Return the options of the last connection, and name them. Its --cd is only for the same project."""
    options = {name: value for name, value in known.get("options", {}).items() if value is not None}
    if known.get("folder") != working_folder():
        options.pop("cd", None)
    flags = (
        "--setup …" if name == "setup" else f"--{name.replace('_', '-')} {shlex.quote(str(value))}"
        for name, value in options.items()
    )
    if options:
        report(f"using the last connection's {' '.join(flags)}. To reset the options, add --forget")
    return options


def set_up_host(
    host: str | None,
    *,
    queue: str,
    python: str | None,
    cd: str | None,
    gpus: str | None,
    workers: int,
    gpus_per_worker: int,
    slurm: str | None,
    allocations: int | None,
    idle: float | None,
    setup: str | None,
    take_over: bool,
    kernel: str | None = None,
) -> Connection:
    """Make a host ready for jobs, without changing the default plane.

    With `kernel`, the options are for the kernels of that `KernelQueue.group`, and no worker is started.
    """
    from lakeshore.planes.ssh.address import LOCAL, SshAddress
    from lakeshore.planes.ssh.own_host import plane_at
    from lakeshore.planes.ssh.protocol import GPUS_WITH_SLURM, Choices, options_of
    from lakeshore.planes.ssh.setup import activates

    with contextlib.ExitStack() as stack:
        _check_commands(slurm=slurm, setup=setup)
        options = _slurm_options(slurm, allocations, idle, setup)
        if host is None and options is None:
            raise ValueError(
                "expected a host, as in `connect gpubox`. If this machine is a SLURM login node, you can "
                "omit the host and pass --slurm."
            )
        if gpus is not None and options is not None:
            raise ValueError(f"{GPUS_WITH_SLURM}.")
        address = SshAddress.read(LOCAL if host is None else host)
        ignores_activation = python is None and activates(setup or "")
        if address.is_local:
            python = python or sys.executable
            cd = str(Path(cd or address.directory or ".").expanduser().absolute())
        if cd is not None:
            address = address.within(str(cd))
        if not isinstance(gpus, str | None):
            raise ValueError(f"gpus: expected GPU numbers such as '0,1' or [0, 1], got {gpus!r}.")
        choices = Choices(
            python=None if python is None else str(python),
            gpus=gpus,
            workers=check_whole(workers, "workers", 1),
            gpus_per_worker=check_whole(gpus_per_worker, "gpus_per_worker", 1),
            setup=setup if setup and options is None else "",
        )
        plane = plane_at(address.url, settings.read().namespace)
        stack.callback(plane.close)
        registration, queues = plane._set_up(
            choices, check_name(queue, "queue"), options, take_over=take_over, kernel=kernel
        )
        stack.pop_all()
    if ignores_activation:
        plane._ssh.report(
            "--setup activates an environment, but the packages are those of the notebook's. To use the "
            "activated one, pass its path as --python"
        )
    if queues:
        options = options_of(queue, queues)
        n_gpus = options.n_gpus
        text = _slurm_text(queue, options)
    else:
        n_gpus = len(registration.devices) * gpus_per_worker
        n_workers = max(1, len(registration.devices)) * workers
        devices = f"{n_gpus} {plural(n_gpus, 'GPU')}" if n_gpus else "no GPU"
        text = f"{devices}, {n_workers} {plural(n_workers, 'worker')} per queue"
    if n_gpus > 1 and gpus_per_worker == 1:
        text += f". Each job sees one GPU. For torchrun or DDP, add --gpus-per-worker {n_gpus}"
    return Connection(plane, f"connected to {address.name}: {text}")


def _check_commands(**texts: str | None) -> None:
    """Validate the options of `connect` that a shell would read."""
    for name, text in texts.items():
        if text is not None and not isinstance(text, str):
            raise ValueError(
                f"{name}: expected a single string, written as you would type it in a shell, got {text!r}."
            )
        if text is not None and "\0" in text:
            raise ValueError(f"{name}: expected text, got a null character. Remove it.")


def _slurm_options(
    slurm: str | None, allocations: int | None, idle: float | None, setup: str | None
) -> SlurmOptions | None:
    """Validate the options of `connect` for SLURM."""
    from lakeshore.planes.ssh.protocol import SlurmOptions

    given: dict[str, Any] = {}
    if allocations is not None:
        given["allocations"] = check_whole(allocations, "allocations", 1)
    if idle is not None:
        given["idle"] = check_number(idle, "idle", minimum=0)
    if slurm is None:
        if given:
            raise ValueError(
                f"--{next(iter(given))} requires --slurm. Add --slurm OPTIONS, where OPTIONS are the "
                "options for sbatch."
            )
        return None
    return SlurmOptions(slurm, setup or "", **given)


def _slurm_text(queue: str, options: SlurmOptions) -> str:
    setup = ", with --setup" if options.setup else ""
    count = f"{options.allocations} SLURM {plural(options.allocations, 'allocation')}"
    return (
        f"queue {queue!r} uses up to {count} ({options.sbatch.strip() or 'default options'}{setup}), which "
        f"end after {duration(options.idle)} without a job"
    )


def disconnect(host: str | None = None, *, stop: bool = False, remove: bool = False) -> None:
    """Close the connection to another machine, and restore the default plane. Its jobs keep running.

    Parameters
    ----------
    host : str, optional
        The host. The default is the one that this process is connected to.
    stop : bool
        Also stop the agent and its workers. Running jobs return to their queues, SLURM allocations are
        cancelled, and all jobs wait until the next `connect`.
    remove : bool
        Like `stop`, but also delete everything that was installed on the host. The stored jobs and the files
        that they wrote are kept.

    Raises
    ------
    DispatchError
        If `stop` or `remove` is given without a host or a connection.
    PlaneUnavailable
        If `stop` or `remove` is given and the host is unreachable.
    """
    close_connection(host, stop=stop, remove=remove)


def close_connection(host: str | None, *, stop: bool, remove: bool) -> str:
    """Disconnect as `disconnect` does, and return a sentence that describes the result."""
    from lakeshore.planes.ssh.address import SshAddress
    from lakeshore.planes.ssh.own_host import OwnHost, plane_at
    from lakeshore.planes.ssh.plane import SshDispatch

    chosen, url = default.chosen_plane(), settings.read().url or ""
    plane = chosen if isinstance(chosen, SshDispatch) else None
    if host is None and plane is None and default.is_ssh(url):
        host = url
    if host is not None and (plane is None or plane.host != SshAddress.read(host).name):
        plane = plane_at(host, "default")
    if plane is None and (stop or remove):
        raise DispatchError(
            "there is no current connection. To stop an agent, specify the host that it runs on."
        )
    if chosen is None or chosen is plane:
        default.set_default_plane(None)
    if plane is None:
        return "not connected to another machine"
    plane._leave(stop=stop or remove, remove=remove)
    if isinstance(plane, OwnHost):
        return f"this kernel runs on {plane.host}, so its jobs still run there"
    if remove:
        return (
            f"removed lakeshore from {plane.host}. The stored jobs and their files remain on that host, in "
            "the agent's directory (by default ~/.lakeshore/agent). You can delete that directory"
        )
    if stop:
        return f"stopped the agent on {plane.host}. Its jobs wait until you connect again"
    return f"disconnected from {plane.host}. Its jobs keep running"
