"""`run` and `scope`: access to a job's files, progress, metrics, displays and checkpoints.

A key is a POSIX path relative to the current scope, and a scope is a prefix under a root directory. Keys are
validated before anything is written, and can never lead outside the root.
"""

from __future__ import annotations

import builtins
import contextlib
import copy
import functools
import hashlib
import os
import posixpath
import threading
import time
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar, Token
from pathlib import Path, PurePath
from typing import Any, NamedTuple, ParamSpec, Protocol, TypeVar, cast

from lakeshore import settings
from lakeshore.base import hooks, once_hooks
from lakeshore.base.file_version import FileVersion
from lakeshore.errors import ClaimLost, KeyContractError
from lakeshore.keys import KeyNotFound, absolute, check_prefix, inside, join, mirror, normal, strings

__all__ = ["RunContext", "current", "job_context", "run", "scope"]

P = ParamSpec("P")
T = TypeVar("T")

PROGRESS_INTERVAL = 0.1
"""The minimum interval between two progress reports, in seconds. The final report is always sent."""
_LATE_INTERVALS = 5

_CURRENT: ContextVar[RunContext | None] = ContextVar("lakeshore_run", default=None)
active_context = _CURRENT.get
"""Return the context of the current job or scope, or None if there is neither."""
log_outside_jobs: Callable[[Mapping[Any, Any]], None] | None = None
"""Receives the values of `run.log` in the kernel of a notebook job, which has no job context."""


class _ProgressLimiter:
    """Rate-limits the progress reports of a job, across all of its scopes."""

    __slots__ = ("_latest", "_send", "_sent", "_sent_at", "_timer")

    def __init__(self, send: Callable[[float, float | None, str | None], None]) -> None:
        self._send = send
        self._sent_at = -PROGRESS_INTERVAL
        self._latest: tuple[float, float | None, str | None] | None = None
        self._sent: object = None
        self._timer: threading.Timer | None = None

    def report(self, done: float, total: float | None, note: str | None) -> None:
        self._latest = (done, total, note)
        if time.monotonic() - self._sent_at >= PROGRESS_INTERVAL or done == total:
            self._send_latest()
        elif self._timer is None or self._timer.finished.is_set():  # the job may not report again for long
            timer = threading.Timer(_LATE_INTERVALS * PROGRESS_INTERVAL, self._send_late)
            timer.name, timer.daemon = "lakeshore-progress", True
            timer.start()
            self._timer = timer

    def _send_late(self) -> None:
        with contextlib.suppress(ClaimLost):
            self._send_latest()

    def _send_latest(self) -> None:
        latest = self._latest
        if latest is not None and latest is not self._sent:
            self._sent_at = time.monotonic()
            self._send(*latest)
            self._sent = latest  # if another thread has overtaken this one, `flush` sends the latest again

    def flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer.join()
        self._send_latest()


class KeyPaths(Protocol):
    """Chooses the paths of a job's keys, which are relative to `root`, so that the job keeps its versions."""

    def to_write(self, root: Path, key: str) -> Path:
        """Return the path at which the job writes a key."""

    def to_read(self, root: Path, key: str) -> Path:
        """Return the job's own version of a key if it has one, and otherwise the latest."""


class _Output(NamedTuple):
    """A key as it was passed to `run.write`, the path that this call returned, and the root."""

    given: str
    path: Path
    root: Path


class RunContext:
    """The interface that a running job uses for files, progress, metrics, displays and checkpoints.

    Attributes
    ----------
    prefix : str
        The current scope, relative to `root`. ``""`` is the root itself.
    root : Path
        The absolute root directory. Changing the working directory in the job does not affect it.
    invocation_id : str or None
        The id of the job, or None outside a job.
    attempt : int
        The number of the current attempt, starting at 1. It is 0 outside a job.
    fence : int
        The fencing token of the current claim, for guarding writes to other systems. It is 0 outside a job.
    """

    __slots__ = (
        "_base",
        "_cancelled",
        "_named",
        "_on_checkpoint",
        "_on_display",
        "_on_log",
        "_on_missing",
        "_on_resume",
        "_outer",
        "_paths",
        "_progress",
        "_saved",
        "_stopping",
        "_written",
        "attempt",
        "fence",
        "invocation_id",
        "prefix",
        "root",
    )  # fmt: skip

    def __init__(
        self,
        *,
        prefix: str = "",
        root: Path,
        invocation_id: str | None = None,
        attempt: int = 0,
        fence: int = 0,
        on_progress: Callable[[float, float | None, str | None], None] | None = None,
        on_display: Callable[[object], None] | None = None,
        on_missing: Callable[[str, Path], bool] | None = None,
        on_checkpoint: Callable[[object, list[str]], None] | None = None,
        on_resume: Callable[[Any], Any] | None = None,
        cancelled: Callable[[], bool] | None = None,
        stopping: Callable[[], bool] | None = None,
        on_log: Callable[[Mapping[Any, Any]], None] | None = None,
        paths: KeyPaths | None = None,
    ) -> None:
        self.prefix, self.root = prefix, root
        self._paths = paths
        self.invocation_id, self.attempt, self.fence = invocation_id, attempt, fence
        self._progress = None if on_progress is None else _ProgressLimiter(on_progress)
        self._on_display, self._on_missing, self._on_log = on_display, on_missing, on_log
        self._on_checkpoint, self._on_resume = on_checkpoint, on_resume
        self._cancelled, self._stopping = cancelled, stopping
        self._base = prefix
        self._written: dict[str, _Output] = {}
        self._named: dict[str, set[str]] = {}  # maps each spelling of a path to the written keys it refers to
        self._saved: set[str] = set()  # the written keys that appear in a checkpoint
        self._outer: RunContext | None = None

    def __repr__(self) -> str:
        job = f", invocation_id={self.invocation_id!r}, attempt={self.attempt}" if self.invocation_id else ""
        return f"RunContext(prefix={self.prefix!r}, root={str(self.root)!r}{job})"

    @property
    def cancelled(self) -> bool:
        """Whether the job has been asked to stop. A long loop can check this and return early."""
        return self._cancelled is not None and self._cancelled()

    @property
    def stopping(self) -> bool:
        """Whether the worker is shutting down. Use the grace period to save a final `checkpoint`."""
        return self._stopping is not None and self._stopping()

    def _below(self, prefix: str, root: Path, *, fresh: bool) -> RunContext:
        """Return the context of a nested scope. With `fresh`, it tracks its written keys separately."""
        new = copy.copy(self)
        new.prefix, new.root, new._outer = prefix, root, self
        if root != self.root:
            new._on_missing = None
        if fresh:
            new._base, new._written, new._named, new._saved = prefix, {}, {}, set()
        return new

    def write(self, key: str, dir: bool = False) -> Path:
        """Create the parent directories of `key`, and return the path to write to.

        The job must return or yield the key. If another running job writes the same key, this job gets a
        separate path, so that each job keeps its own version.

        Parameters
        ----------
        key : str
            A POSIX path relative to the current scope.
        dir : bool
            If True, create `key` itself as a directory. By default the key refers to a file.

        Raises
        ------
        KeyContractError
            If the key is invalid, leads outside the root, or has a parent that is a file.
        """
        full = join(self.prefix, key, "key")
        if full in ("", self.prefix):
            raise KeyContractError(
                f"key {key!r} names the job's output directory itself. Pass the name of a file in that "
                "directory, such as 'model.bin'."
            )
        inside(self.root, full, "key", key)
        path = self._path_to_write(self.root, full)
        try:
            (path if dir else path.parent).mkdir(parents=True, exist_ok=True)
        except (FileExistsError, NotADirectoryError) as error:
            raise KeyContractError(
                f"cannot write key {key!r}: {error.filename!r} must be a directory, but it is a file. "
                "Use another key."
            ) from None
        own(path, path.parents[full.count("/")])
        self._add_written(full, _Output(str(key), path, self.root))
        return path

    def _path_to_write(self, root: Path, full: str) -> Path:
        if self._paths is not None:
            return self._paths.to_write(root, full)
        hooks.before_writing_key(root, full)
        return root / full

    def _add_written(self, full: str, output: _Output) -> None:
        self._written[full] = output
        for name in self._names_of(full, output.given):
            self._named.setdefault(name, set()).add(full)

    def read(self, key: str) -> Path:
        """Return the path of `key`, which must exist: this job's own version, or else the latest.

        If a job on another machine wrote the file, it is first downloaded from the control plane. It is
        downloaded again if the local copy has been modified, so use `write` for files that you change.

        Raises
        ------
        KeyContractError
            If the key is invalid or leads outside the root.
        KeyNotFound
            If the file does not exist. This is both a `KeyContractError` and a `FileNotFoundError`.
        """
        full = join(self.prefix, key, "key")
        inside(self.root, full, "key", key)
        if self._paths is not None:
            path = self._paths.to_read(self.root, full)
        else:
            path = hooks.before_reading_key(self.root, full)
        exists = path.exists()
        if exists and self._on_missing is not None and is_changed(path):
            self._on_missing(full, path)
        elif not exists and not self._fetch(full, path):
            raise KeyNotFound(
                f"key {key!r} not found in scope {self.prefix!r} ({path}). Write the file before you read "
                "it. If the file was already written, check that you are reading it with the same scope "
                "and root directory."
            )
        return path

    def _fetch(self, full: str, path: Path) -> bool:
        """Download a key that a job on another machine wrote. Outside a job, use LAKESHORE_URL."""
        if self._on_missing is not None:
            return self._on_missing(full, path)
        in_job = self.invocation_id is not None
        return not in_job and settings.read().url is not None and hooks.fetch_key(full, path)

    def written(self, keys: Iterable[str] | None = None) -> dict[str, Path]:
        """Return the paths of the keys written so far under the current root, indexed by root-relative key.

        If `keys` is given, return only those keys. They may be relative to the root or to the scope.
        """
        named = (
            self._written
            if keys is None
            else {
                full: self._written[full]
                for key in keys
                for full in (key, posixpath.normpath(posixpath.join(self.prefix, key)))
                if full in self._written
            }
        )
        return {full: output.path for full, output in named.items() if output.root == self.root}

    def read_all(self, manifest: Any) -> Any:
        """Call `read` on each key in a str, list, tuple or dict, and return the paths in that structure."""
        return mirror(manifest, self.read)

    def write_all(self, manifest: Any) -> Any:
        """Call `write` on each key in a str, list, tuple or dict, and return the paths in that structure.

        All keys are validated before any directory is created.
        """
        mirror(manifest, lambda key: inside(self.root, join(self.prefix, key, "key"), "key", key))
        return mirror(manifest, self.write)

    def progress(self, done: float, total: float | None = None, note: str | None = None) -> None:
        """Report the job's progress. At most 10 reports per second are sent, always including the last one.

        Parameters
        ----------
        done : float
            The number of units finished so far.
        total : float, optional
            The total number of units, or None if it is unknown.
        note : str, optional
            A short message to display next to the progress bar.
        """
        if self._progress is not None:
            self._progress.report(float(done), None if total is None else float(total), note)

    def log(self, values: Mapping[str, Any] | None = None, /, **named: Any) -> None:
        """Add a point to the curve of each given number. Outside a job, do nothing.

        After the first number, those in the job's output no longer become metrics. A value that is not a
        number is ignored, with a note in the job's log.

        ``maximize=NAME`` or ``minimize=NAME`` states which values of a metric are better, and makes it the
        metric that ranks a sweep. The metric may also be printed, yielded or returned.

        Parameters
        ----------
        values : mapping, optional
            Numbers by name, for names such as ``"val/loss"``. A job can have 64 names.
        **named
            More numbers. A tensor or array with no dimensions counts as a number. ``step``, or else
            ``epoch``, is the x value of the others. Without either, each curve counts its values from 0.

        Raises
        ------
        TypeError
            If `values` is not a mapping.

        Examples
        --------
        >>> run.log(loss=0.41, step=3)
        >>> run.log(maximize="speed")
        """
        if values is not None and not isinstance(values, Mapping):
            raise TypeError(
                f"run.log: expected a mapping of names to numbers, got a {type(values).__name__}. Name the "
                "value, as in run.log(loss=0.41). To write text to the job's log, use print."
            )
        log = self._on_log or log_outside_jobs
        if log is not None:
            log(named if values is None else {**values, **named})

    def display(self, obj: object) -> None:
        """Display `obj` in the job's log and panel. Outside a job, display it directly."""
        if self._on_display is not None:
            self._on_display(obj)
        else:
            getattr(builtins, "display", print)(obj)

    def once(self, load: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Return ``load(*args, **kwargs)``, and keep the value in this process for later jobs.

        Later jobs of the same owner get the same object, if the function's code, the globals that it reads,
        the arguments and the working directory are the same. An edited function first frees its earlier
        values. A worker frees a value that no job has used for ``LAKESHORE_HOLD``, or once a job has loaded
        another with the same function without using it. Outside a job, values stay. An error is not kept.

        Parameters
        ----------
        load : callable
            A function that returns a model, a data set or another value that jobs do not modify.
        *args, **kwargs
            Its arguments, which are compared by their content.

        Raises
        ------
        TypeError
            If `load` is not callable, or returns a generator or a coroutine.
        CaptureError
            If the content of the function or of an argument cannot be read.

        Examples
        --------
        >>> run.once(list, "ab") is run.once(list, "ab")
        True
        """
        return cast("T", once_hooks.value_of(load, args, kwargs))

    def resume(self, default: Any = None) -> Any:
        """Return the value of the job's latest `checkpoint`, or `default` if there is none.

        Call this before the first ``yield`` and the first `checkpoint`. A job that does not call it starts
        from scratch, and the values and checkpoint of its earlier attempts are discarded.

        Raises
        ------
        DispatchError
            If the job yielded a value or saved a checkpoint before the first call.
        """
        return default if self._on_resume is None else self._on_resume(default)

    def checkpoint(self, value: object) -> None:
        """Save `value` for `resume`, replacing the previous checkpoint. Outside a job, do nothing.

        If `stopping` is true, this call stops the job function once the checkpoint is stored. The job returns
        to its queue, and the next worker resumes it from the checkpoint.

        Parameters
        ----------
        value : object
            Any value that this job could take as an argument. If it contains a key passed to `write`, the key
            counts as returned, and its file is available to the next worker.

        Raises
        ------
        JobCancelled
            To stop the job function if `stopping` is true. ``finally`` and ``with`` blocks still run.
        PackError
            If the value cannot be serialized.
        """
        if self._on_checkpoint is None:
            return
        keys: list[str] = []
        if self._written:
            given = {posixpath.normpath(key) for key in strings(value)}
            keys = sorted({full for name in given for full in self._named.get(name, ())})
        self._saved.update(keys)
        self._on_checkpoint(value, keys)

    def _names_of(self, full: str, key: str) -> tuple[str, str]:
        """Return two normalized spellings of a written key: as written, and relative to the job's scope."""
        return posixpath.normpath(key), posixpath.relpath(full, self._base or ".")

    def check_keys(self, result: object, yielded: frozenset[str] | set[str] = frozenset()) -> None:
        """Check that each written key was returned, yielded or saved, and that its file exists.

        Raises
        ------
        KeyContractError
            For the first key that was not returned, does not exist, is neither a file nor a directory, or
            leads outside the root through a link. Links within the root are allowed.
        """
        if not self._written:
            return
        given = {posixpath.normpath(key) for key in (*strings(result), *yielded)}
        for full, (key, path, root) in self._written.items():
            if given.isdisjoint(self._names_of(full, key)):
                if full in self._saved:  # the job may have deleted the file of an earlier checkpoint
                    continue
                if str(path) in given or str(path) in strings(result, kind=PurePath):
                    raise KeyContractError(
                        f"the job returned the path of an output file instead of the file's key, {key!r}. "
                        "Return the key, which is the string that you passed to run.write. Call "
                        "`run.read(key)` wherever you need the path."
                    )
                compose = functools.partial(unicodedata.normalize, "NFC")
                if compose(key) in map(compose, given):
                    raise KeyContractError(
                        "the job returned a different file key than it passed to run.write. Both look like "
                        f"{key!r}, but their Unicode characters differ: the job passed {key!a} and returned "
                        f"{min(each for each in given if compose(each) == compose(key))!a}. Return exactly "
                        "the string that you passed to run.write."
                    )
                raise KeyContractError(
                    f"key {key!r} was written but not returned. A job must return or yield every key that "
                    "it passes to run.write, either alone or in a list, tuple or dict."
                )
            if not path.exists():
                raise KeyContractError(
                    f"the job returned key {key!r}, but there is no file at {str(path)!r}. run.write only "
                    "provides the path: create the file there, or remove the run.write call."
                )
            check_links(root, full, path, key)
            if not (path.is_file() or path.is_dir()):
                raise KeyContractError(
                    f"the job called run.write({key!r}), but the output file {str(path)!r} is a pipe, a "
                    "socket or a device. Write a regular file there. To write a directory, pass dir=True "
                    "to run.write."
                )


def check_links(root: Path, full: str, path: Path, shown: str) -> None:
    """Raise `KeyContractError` if the path of a key leads outside both the root and the job's own paths."""
    real = Path(os.path.realpath(path))
    if not real.is_relative_to(os.path.realpath(path.parents[full.count("/")])):
        inside(root, str(real), "key", shown)


def current() -> RunContext:
    """Return the context of the current job or scope, or else a context rooted at the working directory."""
    context = _CURRENT.get()
    return RunContext(root=Path.cwd()) if context is None else context


class WrittenKey(NamedTuple):
    """A key that was passed to `run.write`: relative to its root, and as it was given."""

    full: str
    given: str
    root: Path | None
    """None for the job's own root, which may differ between attempts."""


def written_keys() -> list[WrittenKey]:
    """Return the keys that the current job has written."""
    context = current()
    keys = []
    for full, (given, _, root) in context._written.copy().items():
        keys.append(WrittenKey(full, given, None if root == context.root else root))
    return keys


def inherit_keys(keys: Iterable[WrittenKey]) -> None:
    """Count the keys of an earlier attempt as written by the current job."""
    context = current()
    for key in keys:
        root = key.root or context.root
        context._add_written(key.full, _Output(key.given, context._path_to_write(root, key.full), root))


class _Run:
    """A proxy that forwards attribute access to the current `RunContext`, as in ``run.log(loss=0.1)``."""

    __slots__ = ()

    def __getattr__(self, name: str) -> Any:
        return getattr(current(), name)

    def __dir__(self) -> list[str]:
        return [name for name in dir(RunContext) if not name.startswith("_")]

    def __repr__(self) -> str:
        return f"<run: {current()!r}>"

    def __reduce__(self) -> str:
        return "run"


run: RunContext = cast(RunContext, _Run())
"""A proxy for the `RunContext` that is current at the time of each use."""


class _Entered:
    """Makes a context the current one within a ``with`` block."""

    __slots__ = ("_context", "_token")

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._token: Token[RunContext | None] | None = None

    def __enter__(self) -> RunContext:
        self._token = _CURRENT.set(self._context)
        return self._context

    def __exit__(self, *_: object) -> None:
        # An abandoned generator is closed late, possibly in another context or in a scope entered since. So
        # only restore the previous context if the current one is this context or a scope inside it.
        context = _CURRENT.get()
        while context is not None and context is not self._context:
            context = context._outer
        if context is not None and self._token is not None:
            _CURRENT.set(None if self._token.old_value is Token.MISSING else self._token.old_value)
        if self._context._outer is None and self._context._progress is not None:
            self._context._progress.flush()


class BodyContext:
    """Keeps the run context of a job function that runs in steps, such as a generator.

    All other context variables remain the caller's. The function's output therefore goes wherever each step
    is called from, while its scopes stay hidden from the caller.
    """

    __slots__ = ("_context",)

    def __init__(self) -> None:
        self._context = _CURRENT.get()

    def run(self, step: Callable[..., Any], *args: Any) -> Any:
        """Call ``step(*args)`` in the function's run context, and return the result."""
        outer = _CURRENT.get()
        _CURRENT.set(self._context)
        try:
            return step(*args)
        finally:
            self._context = _CURRENT.get()
            _CURRENT.set(outer)


def job_context(*, prefix: str, root: Path | str | None, attempt: int = 1, **options: Any) -> _Entered:
    """Return a context manager that activates a job's context. The worker calls this.

    If `root` is None, the working directory is used. The options are those of `RunContext`. `on_missing`
    receives a root-relative key and the path of its missing file, and either downloads the file or returns
    False. `on_checkpoint` receives the value and the written keys that it contains, relative to the root.
    `on_resume` receives the default value.

    Raises
    ------
    KeyContractError
        If the prefix is invalid or leads outside the root, whether through ``..`` or through a link.
    """
    base = absolute(root)
    inner = check_prefix(prefix)
    if inner:
        inside(base, inner, "prefix", prefix)
    return _Entered(RunContext(prefix=inner, root=base, attempt=attempt, **options))


def child() -> _Entered:
    """Return a context manager for a local function call, whose written keys are checked separately."""
    outer = current()
    return _Entered(outer._below(outer.prefix, outer.root, fresh=True))


def redirected_checkpoints(save: Callable[[object], None], resume: Callable[[Any], Any]) -> _Entered:
    """Return a context manager in which `run.checkpoint` calls `save`, and `run.resume` calls `resume`."""
    outer = current()
    inner = outer._below(outer.prefix, outer.root, fresh=False)
    inner._on_checkpoint, inner._on_resume = lambda value, keys: save(value), resume
    return _Entered(inner)


class scope:
    """A context manager that places files under a prefix inside the current scope.

    Parameters
    ----------
    prefix : str
        A relative POSIX path. ``".."`` is the parent scope, and ``""`` is the current scope.
    root : str or Path, optional
        A different root directory. Defaults to the current root, which is the working directory outside any
        job or scope.

    Raises
    ------
    KeyContractError
        If the prefix is invalid or leads outside the root.

    Examples
    --------
    >>> with scope("scenes/0007"):
    ...     path = run.write("depth.npy")
    """

    __slots__ = ("_entered", "_prefix", "_root")

    def __init__(self, prefix: str, root: str | Path | None = None) -> None:
        if prefix != "":
            normal(prefix, "scope")
        self._prefix = prefix
        self._root = None if root is None else absolute(root)
        self._entered: list[_Entered] = []

    def __enter__(self) -> RunContext:
        outer = current()
        root = self._root or outer.root
        prefix = join(outer.prefix, self._prefix, "scope") if self._prefix else outer.prefix
        if prefix:
            inside(root, prefix, "scope", self._prefix)
        self._entered.append(_Entered(outer._below(prefix, root, fresh=False)))
        return self._entered[-1].__enter__()

    def __exit__(self, *_: object) -> None:
        self._entered.pop().__exit__()


def stamped(path: Path) -> str:
    """Backdate a downloaded file or directory, and return its stamp (see `stamp_of`).

    The modification times are set to a whole second in the past, so that any later write changes the stamp.
    """
    when = (int(time.time()) - 1) * 1_000_000_000
    for file in _files(path):
        os.utime(file, ns=(when, when))
    return stamp_of(path)


def mark(path: Path, stamp: str) -> None:
    """Record in LAKESHORE_HOME that a file is a downloaded copy with this stamp."""
    mark_path = _mark_path(path)
    with contextlib.suppress(OSError):  # an unmarked copy is simply treated as a local file
        mark_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        mark_path.write_text(stamp)


def own(path: Path, root: Path | None = None) -> None:
    """Unmark a downloaded copy that is being written locally. With `root`, also unmark its parents."""
    for place in (path,) if root is None else (path, *path.parents):
        if place == root:
            break
        with contextlib.suppress(OSError):
            _mark_path(place).unlink()


def is_changed(path: Path) -> bool:
    """Return whether a downloaded copy has been modified since it was downloaded."""
    try:
        return _mark_path(path).read_text() != stamp_of(path)
    except OSError:
        return False


def _mark_path(path: Path) -> Path:
    real = os.path.join(os.path.realpath(path.parent), path.name)  # noqa: PTH118 - `realpath` returns a string
    return settings.read().home / "copies" / hashlib.sha256(os.fsencode(real)).hexdigest()


def _files(path: Path) -> Iterator[Path]:
    if not path.is_dir():
        yield path
        return
    for folder, folders, files in os.walk(path):
        folders.sort()
        yield from (Path(folder, name) for name in sorted(files))


def stamp_of(path: Path) -> str:
    """Return a fingerprint that changes with any write to the file, or to any file in the directory."""
    digest = hashlib.sha256()
    for file in _files(path):
        version = FileVersion.of(file.lstat())
        name = os.fsencode(file.relative_to(path))
        digest.update(b"%s\0%d %d %d\0" % (name, version.inode, *version.portable))
    return digest.hexdigest()
