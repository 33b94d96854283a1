"""The keys of `Envelope.cfg`."""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict


class Record(TypedDict):
    """The project with which a job was submitted. See `lakeshore.operations.records`."""

    file: str
    """The path of the manifest on the submitter's machine."""
    at: float
    """The time of the submission."""
    packages: dict[str, str]
    """The versions of Python and of the libraries that the job uses, also through the user's modules."""
    generators: list[str]
    """The modules whose random state the job gets."""
    root: NotRequired[str]
    """The top of the project."""
    commit: NotRequired[str]
    is_dirty: NotRequired[bool]
    """Whether tracked files differed from the commit. It is not determined in a large project."""
    as_of: NotRequired[list[Any]]
    """For a rerun, the `at` and the id of the original job."""
    ended_at: NotRequired[float]
    """For a rerun, when the original job ended."""


class JobConfig(TypedDict, total=False):
    """A job's options, and what lakeshore records about it. Stored values are plain msgpack types.

    Keys are only ever added, and a reader ignores those that it does not know. Decoding an envelope does not
    check these types, so code that must survive another program's envelope checks the values that it reads.
    """

    # The user's options
    name: str
    """The name in listings. The default is that of the function."""
    retries: int
    """How often the job runs again after a failure."""
    backoff: float
    """The delay before the first retry, in seconds."""
    timeout: float
    """The time limit of an attempt, in seconds."""
    log: bool
    """Whether the job's output is stored."""
    ranks: int
    """The number of processes that run the function."""
    resume: bool
    """Whether the call continues from snapshots, for listings. Workers go by `lakeshore.wire.resumable`."""

    # Any call
    params: list[str]
    """The names of the positional arguments."""
    shown: list[bytes]
    """The packed `args` and `kwargs` for listings, if the real ones are inside a pickle."""
    code: dict[str, Any]
    """The git tree from which a server's worker imports the function."""
    logging: dict[str, Any] | None
    """The submitter's configuration of `logging`."""
    origin: dict[str, Any]
    """Where the job was submitted, and its place on a host. See `lakeshore.wire.origin`."""
    sweep: dict[str, Any]
    """The sweep that the job belongs to. See `lakeshore.operations.members`."""
    random_states: bytes
    """For a job with ranks, the packed states of the generators that the submitter has seeded."""
    holds: list[str]
    """Stored content that the job opens by name. It moves to `Envelope.content` before the job is stored."""

    # Jobs of the magics
    record: Record
    """The project's sources and configuration files. The jobs of a schedule have none."""

    # Jobs on a host
    files: Any
    """The manifest of the sent files, as bytes or a content name. Before the job is stored, a `Shipment`."""
    argument_files: bytes | str
    """The manifest of the files that only the arguments need."""
    is_call: bool
    """Whether the job is a function call, whose written files are not stored."""
    standby: Any
    """Marks the files of a control plane's job, which it may not need. See `lakeshore.shipping.standby`."""
    own_workers: str
    """Whether the job was submitted for its owner's personal workers. See `lakeshore.planes.own_jobs`."""

    # ``%%lakeshore submit``
    env: list[str]
    """The names that ``--env`` was given."""
    call: str
    """Identifies a call of a sweep apart from its code. See `lakeshore.notebook.submit.failed`."""
    fingerprint: str
    """The digest by which a repeated submission is recognized."""
    is_udf: bool
    """Present if the function is a udf, which must return the keys that it writes."""
    keep: dict[str, Any]
    """The variables that a whole cell stores: their ``names``, or a limit in ``bytes``."""

    # ``%%lakeshore run``
    process: str
    """Identifies the kernel's process. Only the job of a cell has this key."""
    kernel: str | None
    """Identifies the kernel across its restarts."""
    lazy_content: bool
    """Whether the job opens the content in its arguments itself."""
    hash_seed: str | None
    """The kernel's ``PYTHONHASHSEED``."""
    holder: dict[str, Any]
    """The worker that has the kernel's objects. See `lakeshore.planes.holders`."""
    last_changes: dict[str, list[Any]]
    """The job that last changed each variable. See `lakeshore.wire.last_changes`."""
    background: bool
    """Whether the notebook continued without waiting for the job."""
    predecessors: list[list[str]]
    """The ids of ``--after``, and those of ``--after-any``."""
    grid: dict[str, Any]
    """The swept variables of ``--grid``, by name."""
    own_folder: Any
    """The state of the directory of which each job of a sweep gets its own version."""

    # Schedules
    identity: list[str]
    """The digests by which two schedules are recognized as the same call."""
    notice: bytes
    """The envelope of the notification that follows each job of the schedule."""
