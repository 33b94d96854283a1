"""The options of a call."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, Any, cast

from lakeshore.planes.contract import check_name, check_number
from lakeshore.wire.ranks import check_ranks

if TYPE_CHECKING:
    from lakeshore.wire.job_config import JobConfig

MAX_RETRIES = 100
MAX_BACKOFF = 86400.0
TRANSPORTS = ("auto", "ref", "pickle")


def _is_int(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


@dataclass(frozen=True)
class Options:
    """Options that control how a call is sent and run. None means that the default applies.

    Attributes
    ----------
    retries : int
        How many times to retry the job after it fails, from 0 to 100. Defaults to the worker's setting.
    backoff : float
        The base delay between attempts in seconds, at most one day. Defaults to the worker's setting.
    timeout : float
        The maximum run time of one attempt, in seconds.
    name : str
        The job's display name. Defaults to the name of the function.
    log : bool
        Whether to stream the job's stdout and stderr.
    transport : {"auto", "ref", "pickle"}
        How the function is sent: by reference (module and name), by value (as a pickle), or with "auto" by
        reference if workers can import it and otherwise by value.
    capture_limit : int
        The maximum size in bytes of a function that is sent by value, including the data that it captures.
    ranks : int
        The number of new processes that run the function together, as under ``torchrun``.
    resume : bool
        Whether the job takes snapshots, and continues from the latest one after its process was lost.
    """

    retries: int | None = None
    backoff: float | None = None
    timeout: float | None = None
    name: str | None = None
    log: bool | None = None
    transport: str | None = None
    capture_limit: int | None = None
    ranks: int | None = None
    resume: bool | None = None

    def __post_init__(self) -> None:
        retries = self.retries
        if retries is not None and (not _is_int(retries) or not 0 <= retries <= MAX_RETRIES):
            raise ValueError(f"retries must be an integer from 0 to {MAX_RETRIES}, got {retries!r}.")
        if self.backoff is not None and check_number(self.backoff, "backoff", minimum=0.0) > MAX_BACKOFF:
            raise ValueError(
                f"backoff must be at most {MAX_BACKOFF:g} seconds (one day), got {self.backoff!r}."
            )
        if self.timeout is not None and check_number(self.timeout, "timeout") <= 0:
            raise ValueError(
                f"timeout must be a number of seconds > 0, or None for no limit, got {self.timeout!r}."
            )
        if self.log is not None and not isinstance(self.log, bool):
            raise ValueError(f"log must be True or False, got {self.log!r}.")
        if self.transport is not None and self.transport not in TRANSPORTS:
            raise ValueError(f"transport must be one of {', '.join(TRANSPORTS)}, got {self.transport!r}.")
        limit = self.capture_limit
        if limit is not None and (not _is_int(limit) or limit < 1):
            raise ValueError(f"capture_limit must be a number of bytes >= 1, got {limit!r}.")
        if self.name is not None:
            check_name(self.name, "name")
        if self.ranks is not None:
            check_ranks(self.ranks)
        if self.resume is not None and not isinstance(self.resume, bool):
            raise ValueError(f"resume must be True or False, got {self.resume!r}.")
        if self.resume and self.ranks:
            raise ValueError(
                "a job with ranks cannot resume from snapshots. Remove the option resume, and save the job's "
                "progress with run.checkpoint."
            )

    def __getstate__(self) -> list[Any]:
        """Return the fields in order. Stored pickles have this form, and may lack the last fields."""
        return [getattr(self, each.name) for each in fields(self)]

    def __setstate__(self, values: list[Any]) -> None:
        vars(self).update(zip((each.name for each in fields(self)), values, strict=False))

    def updated(self, **options: Any) -> Options:
        """Return a copy with the given options replaced. Options that are None are left unchanged."""
        given = {name: value for name, value in options.items() if value is not None}
        return replace(self, **given) if given else self

    def cfg(self) -> JobConfig:
        """Return the options that a worker reads, as the envelope's `cfg`."""
        names = ("retries", "backoff", "timeout", "name", "log", "ranks", "resume")
        given = {name: value for name in names if (value := getattr(self, name)) is not None}
        return cast("JobConfig", given)


NO_OPTIONS = Options()
