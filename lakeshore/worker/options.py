"""A worker's options, which are validated before any job is claimed, and the events that it reports."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from lakeshore.planes.contract import check_number, check_span, check_whole

if TYPE_CHECKING:
    from lakeshore.worker.remote import RemoteFiles

DRAIN: Final = b"\x04"
DRAIN_AT_ONCE: Final = b"\x03"
"""The bytes that a supervisor writes to the stdin of a daemon with ``--drain-on-eof`` to stop it.

Signals are not forwarded, because a daemon that also received one directly would count it twice.
"""
THREAD_INSTEAD: Final = (
    "A worker thread also works on Windows: use q.worker() or %lakeshore worker start QUEUE."
)


class DefaultRetries(int):
    """A number of retries that no user has asked for. A job of the magic gets them only after a crash."""


RETRIES: Final = DefaultRetries(1)


@dataclass(frozen=True, slots=True)
class Rules:
    """The rules for which functions a worker may run, and where the files of its jobs are.

    Attributes
    ----------
    root : Path
        The absolute root directory of `run.write` and `run.read`.
    registry : mapping
        Functions by name. They take precedence over importing or unpickling a function.
    allow_pickled, runtime_policy, trusted, allow_modules
        The security settings of `run_worker`, with the default of `allow_pickled` resolved.
    max_payload : int or None
        The maximum size of a result or a yielded value in bytes, or None for no limit.
    is_automatic : bool
        Whether the worker was started automatically for `%%lakeshore run`. Each job of such a worker uses the
        root and the environment of its notebook.
    is_personal : bool
        Whether a member has started the worker, so that it has the account of the owner of its jobs.
    job_folders : bool
        Whether a job submitted from a notebook runs in the notebook's directory.
    known : dict
        The cache of by-reference functions that `running.loading.function` uses.
    remote : RemoteFiles or None
        Transfers the code and files of jobs. It is None unless the plane is a control plane.
    store : str
        The name of the store in the marks of programs. See `lakeshore.worker.programs`.
    rank : int or None
        The number of this process among the ranks of a job. See `lakeshore.worker.ranks`.
    is_child : bool
        Whether this is a child process, which each job has to itself.
    worker : str
        The result of `this_process` in the worker.
    """

    root: Path
    registry: Mapping[str, Callable[..., Any]] = field(default_factory=dict)
    allow_pickled: bool = False
    runtime_policy: str = "minor"
    trusted: bool = False
    allow_modules: tuple[str, ...] = ()
    max_payload: int | None = None
    is_automatic: bool = False
    job_folders: bool = True
    known: dict[tuple[str, str, str], tuple[ModuleType, Callable[..., Any]]] = field(default_factory=dict)
    remote: RemoteFiles | None = None
    store: str = ""
    rank: int | None = None
    is_child: bool = False
    is_personal: bool = False
    worker: str = ""

    def is_own_worker_of(self, kernel: str) -> bool:
        """Return whether a kernel's jobs get its whole environment, and not only its changes."""
        return self.is_automatic or kernel == self.worker != ""


class Event(NamedTuple):
    """The event passed to a worker's `on_event` callback.

    Attributes
    ----------
    kind : {"started", "ended", "plane_away", "plane_back"}
        A job started or finished, or the plane became unavailable or available again.
    id, queue, attempt
        The job's id, queue and attempt number. Events about the plane have only a queue.
    name : str
        The job's display name, or "".
    ending : str
        For "ended", the outcome: succeeded, retry, failed, released, cancelled or lost.
    detail : str
        The first line of the job's error, or the reason why the plane is unavailable.
    seconds : float
        How long the job function ran.
    """

    kind: Literal["started", "ended", "plane_away", "plane_back"]
    id: str = ""
    queue: str = ""
    attempt: int = 0
    name: str = ""
    ending: str = ""
    detail: str = ""
    seconds: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerOptions:
    """The validated options of `run_worker`."""

    root: Path
    registry: Mapping[str, Callable[..., Any]] = field(default_factory=dict)
    once: bool = False
    poll: float = 0.05
    retries: int = RETRIES
    stop: Callable[[], bool] | None = None
    allow_pickled: bool | None = None
    runtime_policy: str = "minor"
    lease: float = 30.0
    backoff: float = 0.0
    concurrency: int = 1
    isolation: str = "inline"
    jobs_per_process: int | None = None
    allow_modules: tuple[str, ...] = ()
    code_mounts: bool = True
    job_folders: bool = True
    log: bool = True
    grace: float = 30.0
    on_event: Callable[[Event], object] | None = None

    @classmethod
    def checked(cls, *, root: Path | str | None = None, **options: Any) -> WorkerOptions:
        """Validate the keyword arguments of `run_worker`, and return them as options.

        Raises
        ------
        ValueError
            If an option is out of range.
        TypeError
            If `stop`, `on_event` or `registry` has the wrong type.
        """
        try:
            base = Path.cwd() if root is None else Path(root).expanduser().absolute()
        except FileNotFoundError:
            raise ValueError(
                "the working directory has been deleted. Start the worker in an existing directory."
            ) from None
        if base.exists() and not base.is_dir():
            raise ValueError(f"root: expected a directory, but {str(base)!r} is a file.")
        registry = options.get("registry")
        if registry is not None and not isinstance(registry, Mapping):
            raise TypeError(
                f"registry: expected a dict that maps names to functions, such as {{'train': train}}, got "
                f"{type(registry).__name__}."
            )
        for name, what in (("stop", "that returns True to stop"), ("on_event", "that takes an Event")):
            given = options.get(name)
            if given is not None and not callable(given):
                raise TypeError(f"{name}: expected a function {what}, got {type(given).__name__}.")
        modules = options.get("allow_modules", ())
        if isinstance(modules, str):
            raise ValueError(
                f"allow_modules: expected a list of module names, got the string {modules!r}. Use "
                f"[{modules!r}] instead."
            )
        made = cls(
            root=base,
            **{**options, "registry": dict(registry or {}), "allow_modules": tuple(modules)},
        )
        check_number(made.poll, "poll", minimum=0)
        check_number(made.backoff, "backoff", minimum=0)
        check_number(made.grace, "grace", minimum=0)
        if check_span(made.lease, "lease") < 0.1:
            raise ValueError(f"lease: expected at least 0.1 seconds, got {made.lease!r}.")
        check_whole(made.retries, "retries", 0)
        check_whole(made.concurrency, "concurrency", 1)
        if made.jobs_per_process is not None:
            check_whole(made.jobs_per_process, "jobs_per_process", 1)
        if made.runtime_policy not in ("strict", "minor", "off"):
            raise ValueError(
                f"runtime_policy: expected 'strict', 'minor' or 'off', got {made.runtime_policy!r}."
            )
        if made.isolation not in ("inline", "process"):
            raise ValueError(f"isolation: expected 'inline' or 'process', got {made.isolation!r}.")
        if made.jobs_per_process is not None and made.isolation != "process":
            raise ValueError(
                "jobs_per_process: this option requires process isolation (isolation='process')."
            )
        return made
