"""The outcome of running a job, and the decision whether it succeeds, is retried, fails or is released.

This module does not import the code that loads functions, which a worker with process isolation never needs.
"""

from __future__ import annotations

import math
import os
import signal
import traceback as tracebacks
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from lakeshore import settings, version, wire
from lakeshore.base.retry import JITTER
from lakeshore.base.text import encodable, size
from lakeshore.errors import InputRefused, LakeshoreError, NotImportable, UnpackError
from lakeshore.metrics.memory import MemoryKills, memory_limit
from lakeshore.planes.contract import POISON_LOSSES, Claimed, Ending, Plane
from lakeshore.wire.envelope import NewerFormat
from lakeshore.worker.reporting import checkpoints

if TYPE_CHECKING:
    from lakeshore.metrics.usage import Usage
    from lakeshore.wire.job_config import JobConfig

TRACEBACK_LIMIT: Final = 64 * 1024
MESSAGE_LIMIT: Final = 16 * 1024
_WINDOWS_ERRORS: Final = 0xC0000000
KILL_AFTER: Final = 5.0
"""Seconds between SIGTERM and SIGKILL when a job's process is stopped."""
FINISH_SECONDS: Final = 120.0
"""Extra seconds for a cancelled or timed-out cell to serialize its variables, or to send the next piece."""

PROCESS_DIED: Final = "ProcessDied"
"""The type of the error of a job whose process has ended without an outcome."""
OUT_OF_GPU_MEMORY: Final = "OutOfGpuMemory"

PACKAGE: Final = str(Path(version.__file__).parent) + os.sep
"""The directory of the lakeshore package."""
_ASYNCIO: Final = tuple(str(Path(os.__file__).parent / name) for name in ("asyncio", "selectors.py"))

Reason = Literal["lost", "cancelled", "timeout", "release", "saved"]
"""Why a job function is stopped: another worker has the job, the job was cancelled, it exceeded its timeout,
a draining worker's grace period is over or its signal has affected the job, or the job has stopped itself
during that grace period."""


class CannotRun(LakeshoreError):
    """This worker cannot run any job function. The current job is released for another worker."""


class Reported(Exception):
    """An error from another process, such as a kernel, with its type, message and traceback as strings."""

    def __init__(self, type: str, message: str, traceback: str = "") -> None:
        super().__init__(message)
        self.type, self.traceback = type, traceback


class Declined(Reported):
    """A service rejected a request: for `retry_after` seconds, or permanently if that is None."""

    def __init__(self, type: str, message: str, *, retry_after: float | None) -> None:
        super().__init__(type, message)
        self.retry_after = retry_after


class Postponed(Declined):
    """A dependency of a notification job was requeued. The notification job returns to its queue."""

    def __init__(self) -> None:
        super().__init__(
            "NotSent",
            "the notification is postponed, because one of the jobs that it waits for was requeued",
            retry_after=0.0,
        )


class Done(NamedTuple):
    """The outcome of a job function that returned.

    Attributes
    ----------
    result : bytes
        The packed result.
    frames : int
        The number of frames that the function wrote, which is 0 if it yielded nothing.
    """

    result: bytes
    frames: int = 0


@dataclass(frozen=True, slots=True)
class Failed:
    """The outcome of a job function that raised, or of a job that the worker rejected.

    Attributes
    ----------
    type, message, traceback
        The exception, as strings.
    refused : bool
        Whether the job was rejected. A rejected job is not retried and has no traceback. It gets an ERROR
        frame only if it has already written other frames.
    frames : int
        The number of frames written before the failure.
    is_bug : bool
        Whether the code or the call is wrong, so that a retry would fail in the same way.
    is_left : bool
        Whether the job returns to its queue, because this worker cannot read its format or it is not yet due.
    retry_after : float
        The minimum delay before a retry, in seconds.
    post_mortem : bytes or None
        The packed frames of the exception. See `lakeshore.cells.frames`.
    """

    type: str
    message: str
    traceback: str | None = None
    refused: bool = False
    frames: int = 0
    is_bug: bool = False
    is_left: bool = False
    retry_after: float = 0.0
    post_mortem: bytes | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True)
class Stopped:
    """The outcome of a job function that the worker stopped."""

    reason: Reason
    traceback: str | None = None
    frames: int = 0
    post_mortem: bytes | None = field(default=None, repr=False)


Outcome = Done | Failed | Stopped


@dataclass(frozen=True, slots=True)
class Document:
    """A result that consists of a file, such as an executed notebook. Lists and panels display `text`."""

    data: bytes
    type: str
    text: str


def failed(exc: BaseException, *, refused: bool = False, frames: int = 0) -> Failed:
    """Convert an exception to a `Failed` outcome."""
    return Failed(
        type=_clean(exc.type if isinstance(exc, Reported) else type(exc).__name__, 200),
        message=message_of(exc),
        traceback=None if refused else user_traceback(exc),
        refused=refused,
        frames=frames,
        is_bug=_is_bug(exc),
        is_left=isinstance(exc, Postponed),
        retry_after=min(BACKOFF_CAP, exc.retry_after or 0.0) if isinstance(exc, Declined) else 0.0,
    )


_BUGS: Final = frozenset(
    ("NameError", "UnboundLocalError", "SyntaxError", "IndentationError", "StdinNotImplementedError")
)
"""The types of `Reported` errors that a retry would not fix."""


def _is_bug(exc: BaseException) -> bool:
    """Return whether a retry would fail in the same way.

    This is true for an undefined name, invalid syntax, wrong arguments, a call to `input()`, a function that
    cannot be imported, and a ``sys.exit()`` with a successful status.
    """
    if isinstance(exc, Declined):
        return exc.retry_after is None
    if isinstance(exc, Reported):
        return exc.type in _BUGS
    if isinstance(exc, TypeError):
        frames = tracebacks.walk_tb(exc.__traceback__)
        return all(frame.f_code.co_filename.startswith(PACKAGE) for frame, _ in frames)
    if isinstance(exc, SystemExit):
        return exc.code in (None, 0)
    return isinstance(exc, (NameError, SyntaxError, InputRefused, NotImportable))


def user_traceback(exc: BaseException) -> str | None:
    """Format `exc` and its causes without lakeshore's own frames, truncated to 64 KiB."""
    try:
        if isinstance(exc, Reported):
            text = exc.traceback
        else:
            trace = tracebacks.TracebackException.from_exception(exc, compact=True)
            _keep_user_frames(trace)
            text = "".join(trace.format())
        text = storable(text[-2 * TRACEBACK_LIMIT :])
    except BaseException:  # noqa: BLE001 - the attributes of a user's exception may raise anything
        return None
    if len(text.encode()) > TRACEBACK_LIMIT:
        tail = text.encode()[-(TRACEBACK_LIMIT - 64) :].decode(errors="ignore")
        text = f"... (traceback truncated to its last 64 KiB)\n{tail.partition(chr(10))[2]}"
    return text or None


def _keep_user_frames(trace: tracebacks.TracebackException) -> None:
    """Filter a trace and those of its causes. `TracebackException` has already cut their cycles."""
    frames = [frame for frame in trace.stack if not frame.filename.startswith(PACKAGE)]
    # The first line of a notebook cell is the magic, so frames on that line belong to generated code.
    frames = [f for f in frames if not (f.lineno == 1 and f.filename.startswith("<lakeshore "))]
    while frames and frames[0].filename.startswith(_ASYNCIO):
        del frames[0]
    trace.stack[:] = frames
    for other in (trace.__cause__, trace.__context__, *(trace.exceptions or ())):
        if other is not None:
            _keep_user_frames(other)


def how_ended(code: int, kills: MemoryKills | None = None, usage: Usage | None = None) -> str:
    """Describe an unexpected process exit, given its exit code (negative for a signal) and last `usage`."""
    if code >= _WINDOWS_ERRORS:
        return f"crashed with the status 0x{code:X}"
    if code >= 0:
        return f"exited with code {code}"
    try:
        name = signal.Signals(-code).name
    except ValueError:
        name = "a signal"
    if -code != signal.SIGKILL:
        return f"was killed by {name} (signal {-code})"
    figure = "" if usage is None else f". {usage.last_text()}"
    if kills is not None and kills.has_risen():
        figure = figure or f". The limit is {size(memory_limit())}"
        more = "connect again with a higher --mem" if settings.allocation() else "give the worker more memory"
        return (
            f"was killed for lack of memory ({name}){figure}. Use smaller batches, run fewer jobs at once, "
            f"or {more}"
        )
    if usage is not None and usage.is_near_limit:
        return f"was killed by {name} (signal {-code}), likely for lack of memory{figure}"
    hint = "this often means that the system ran out of memory"
    return f"was killed by {name} (signal {-code}; {hint}){figure}"


def message_of(exc: BaseException) -> str:
    """Return the text of any exception, in a form that can be stored."""
    try:
        if isinstance(exc, SystemExit):
            return f"the job function called sys.exit({exc.code!r:.200}); return a value or raise instead"
        return _clean(str(exc), MESSAGE_LIMIT)
    except BaseException as error:  # noqa: BLE001 - str() of a user's exception may raise anything
        return f"(calling str() on the exception raised {type(error).__name__})"


def storable(text: str) -> str:
    """Return the text of an error without credentials, and without characters that UTF-8 lacks."""
    from lakeshore.base.credentials import masked_text  # most jobs succeed

    return masked_text(encodable(text))


def _clean(text: str, limit: int) -> str:
    start = storable(text[: 2 * limit])  # a credential may cross the limit
    return start if len(text) <= limit else f"{start[:limit]}… ({len(text)} characters)"


RETRIES_CAP: Final = 100
BACKOFF_CAP: Final = 86400.0
"""The maximum `backoff` of a job, in seconds."""
DELAY_CAP: Final = 300.0
"""The maximum backoff delay before a retry, in seconds."""
LEFT_SECONDS: Final = 30.0
"""Seconds before a job that one worker could not read can be claimed again."""
_ERROR_SHOWN: Final = 500
"""The maximum characters of the previous attempt's error at the start of a retry's log."""


@dataclass(frozen=True, slots=True)
class JobOptions:
    """The options in a job's `cfg`. None means that the worker's default applies."""

    retries: int | None = None
    backoff: float | None = None
    timeout: float | None = None
    log: bool = True


NO_OPTIONS: Final = JobOptions()
_NAMES: Final = frozenset(("retries", "backoff", "timeout", "log"))


def read_job(data: bytes) -> tuple[wire.Envelope, JobOptions] | Failed:
    """Decode a job's envelope and options, or return a failure that explains why the job cannot run."""
    try:
        envelope = wire.Envelope.from_bytes(data, copy=False)
    except NewerFormat as exc:
        return Failed(
            "UnpackError", f"{exc}. The job stays queued for a worker that can read it", is_left=True
        )
    except UnpackError as exc:
        return Failed("UnpackError", _why_no_envelope(data, exc), refused=True)
    if _NAMES.isdisjoint(envelope.cfg):
        return envelope, NO_OPTIONS
    try:
        return envelope, _options(envelope.cfg)
    except ValueError as exc:
        return failed(exc, refused=True)


def _why_no_envelope(data: bytes, exc: UnpackError) -> str:
    try:
        payload = wire.unpack(data)
    except UnpackError:
        return (
            f"the submitted data cannot be decoded as a function call or a value ({exc}). Submit the job "
            "with `q.submit`"
        )
    if isinstance(payload, dict) and "fn" in payload:
        return str(exc)
    return (
        "expected a function call to run, but a plain value was submitted. Submit `thunk(f, x)` instead of "
        "`f(x)`. To process plain values yourself, read them with `q.claim()`"
    )


def _options(cfg: JobConfig) -> JobOptions:
    retries = _number(cfg, "retries")
    backoff = _number(cfg, "backoff")
    timeout = _number(cfg, "timeout")
    if timeout == 0:
        raise ValueError(
            "the job's timeout option must be a positive number of seconds, not 0. For no time limit, use "
            "None"
        )
    return JobOptions(
        retries=None if retries is None else min(RETRIES_CAP, int(retries)),
        backoff=None if backoff is None else min(BACKOFF_CAP, backoff),
        timeout=timeout,
        log=cfg.get("log") is not False,
    )


def _number(cfg: JobConfig, name: str) -> float | None:
    value = cfg.get(name)
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not 0 <= value < math.inf:
        raise ValueError(
            f"the job's {name} option is invalid: expected a number >= 0, got {value!r:.80}. Submit the job "
            "again with a valid value"
        )
    return float(min(value, 1e15))


class EarlierAttempts(NamedTuple):
    """What happened in a job's earlier attempts.

    Attributes
    ----------
    losses : int
        The number of attempts whose worker died.
    refusal : Failed or None
        The reason not to run the job again, or None if it may run.
    summary : str
        A one-line summary of the attempts, or "".
    """

    losses: int = 0
    refusal: Failed | None = None
    summary: str = ""


def earlier_attempts(plane: Plane, claimed: Claimed) -> EarlierAttempts:
    """Read from the job's row what happened in its earlier attempts.

    A job is not run again if three workers have died while running it since its latest checkpoint.
    """
    row: Mapping[str, Any] = plane.get(claimed.id) or {}
    losses = int(row.get("losses") or 0)
    summary = _summary(claimed.attempt - 1, losses, row.get("error"))
    memory = _memory_note(plane, claimed.id) if losses else ""
    summary += memory
    if losses < POISON_LOSSES or checkpoints.losses_since(plane, claimed, losses) < POISON_LOSSES:
        return EarlierAttempts(losses, None, summary)
    advice = ""
    if settings.allocation():
        advice = ". The logs of the SLURM allocations, in ~/.lakeshore/agent/logs, may say what ended them"
    refusal = Failed(
        "PoisonPill",
        f"{losses} workers died while running this job (killed, crashed or out of memory), so it will not be "
        f"retried{memory}. Fix the cause, then requeue the job{advice}",
        refused=True,
    )
    return EarlierAttempts(losses, refusal, summary)


def _memory_note(plane: Plane, id: str) -> str:
    """Return a sentence to append if the previous attempt was close to its memory limit, or else ""."""
    from lakeshore.worker.reporting.earlier_reports import previous_usage  # few jobs lose a worker

    usage = previous_usage(plane, id)
    if usage is None or not usage.is_near_limit:
        return ""
    return f". The previous attempt likely ran out of memory. {usage.last_text()}"


def _summary(attempts: int, losses: int, error: str | None) -> str:
    if error is None:
        return f"attempt {attempts} was lost because its worker died" if losses else ""
    line = (error.splitlines() or [""])[0][:_ERROR_SHOWN]
    if not losses:
        return f"attempt {attempts} failed: {line}"
    # The row does not record which attempt the error belongs to.
    return f"the worker died in {losses} of {attempts} attempts; the last error was: {line}"


def ending(
    outcome: Outcome,
    claimed: Claimed,
    options: JobOptions,
    *,
    retries: int,
    backoff: float,
    losses: int = 0,
) -> Ending:
    """Decide how to complete a claim, given the job's outcome.

    Parameters
    ----------
    retries, backoff
        The worker's defaults. The job's `options` take precedence.
    losses : int
        The number of attempts whose worker died. They do not count as failures and do not use up retries.
    """
    if isinstance(outcome, Done):
        return Ending("ack", outcome.result, wire.end_frame(outcome.frames) if outcome.frames else None)
    if isinstance(outcome, Stopped):
        if outcome.reason in ("release", "saved"):
            return Ending("release")
        if outcome.reason in ("lost", "cancelled"):
            return Ending("drop")
        limit = options.timeout or 0.0
        outcome = Failed(
            "TimeoutError",
            f"the job exceeded its timeout of {limit:g} s and was stopped",
            outcome.traceback,
            frames=outcome.frames,
        )
    error: dict[str, Any] = {
        "type": outcome.type,
        "message": outcome.message,
        "traceback": outcome.traceback,
    }
    if outcome.is_left:
        return Ending("nack", error=error, retry=True, delay=outcome.retry_after or LEFT_SECONDS)
    failures = max(1, claimed.attempt - losses)
    allowed = retries if options.retries is None else options.retries
    if not outcome.refused and not outcome.is_bug and failures <= allowed:
        base = backoff if options.backoff is None else options.backoff
        delay = outcome.retry_after + retry_delay(failures + 1, base)
        return Ending("nack", error=error, retry=True, delay=delay)
    frame = None if outcome.refused and not outcome.frames else wire.error_frame(outcome.frames, **error)
    return Ending("nack", error=error, frame=frame)


def retry_delay(attempt: int, base: float) -> float:
    """Return the delay before `attempt` in seconds: 0 for the second, then exponential with full jitter.

    Source: "Exponential Backoff And Jitter" (full jitter), AWS Architecture Blog.
    """
    if attempt <= 2 or base <= 0:
        return 0.0
    return JITTER.uniform(0.0, min(DELAY_CAP, base * 2.0 ** min(attempt - 3, 60)))
