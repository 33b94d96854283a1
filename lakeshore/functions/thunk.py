"""`thunk`: a deferred function call with its options. Submitting a thunk turns it into an envelope."""

from __future__ import annotations

import contextlib
import copyreg
import difflib
import inspect
import math
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, Unpack
from weakref import WeakKeyDictionary

from lakeshore.functions.deferred import has_lazy_annotations, without_annotations
from lakeshore.functions.options import NO_OPTIONS, Options
from lakeshore.functions.source import label_of, signature_of
from lakeshore.ids import new_id
from lakeshore.planes.contract import Plane, check_id, check_tags
from lakeshore.wire import Envelope, ResultOf
from lakeshore.wire.codecs import given_results
from lakeshore.wire.content import Split

if TYPE_CHECKING:
    from lakeshore.wire.job_config import JobConfig

TRIAL = "trial"
"""The id of an envelope that is only measured."""


class _Signature(NamedTuple):
    """A signature, with the minimum and maximum number of positional arguments and their names."""

    signature: inspect.Signature
    fewest: int
    most: float
    names: list[str]


_signatures: WeakKeyDictionary[Any, _Signature | None] = WeakKeyDictionary()


def _signature(fn: Callable[..., Any]) -> _Signature | None:
    """Return the signature, or None if there is none."""
    try:
        return _signatures[fn]
    except (KeyError, TypeError):  # not cached yet, or `fn` cannot be a weak dictionary key
        pass
    known = None
    try:
        signature = signature_of(without_annotations(fn) if has_lazy_annotations(fn) else fn)
    except (ValueError, TypeError):  # a builtin without a signature
        pass
    else:
        fewest, most, names = 0, 0.0, []
        for parameter in signature.parameters.values():
            required = parameter.default is parameter.empty
            if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD):
                fewest, most = fewest + required, most + 1
                names.append(parameter.name)
            elif parameter.kind is parameter.VAR_POSITIONAL:
                most = math.inf
            elif parameter.kind is parameter.KEYWORD_ONLY and required:
                most = -1  # a call with only positional arguments is never valid
                break
        known = _Signature(signature, fewest, most, names)
    with contextlib.suppress(TypeError):
        _signatures[fn] = known
    return known


def _check_call(fn: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
    """Raise a `TypeError` that names the function and the argument if the call does not match `fn`."""
    known = _signature(fn)
    if known is None or (not kwargs and known.fewest <= len(args) <= known.most):
        return
    signature = known.signature
    try:
        signature.bind(*args, **kwargs)
    except TypeError as error:
        unknown = [name for name in kwargs if name not in signature.parameters]
        near = difflib.get_close_matches(unknown[0], signature.parameters, 1) if unknown else []
        hint = f" Did you mean {near[0]!r}?" if near else ""
        # `bind` would report the missing argument, but the misspelled one is the cause.
        reason = f"got an unexpected keyword argument {unknown[0]!r}" if near else error
        raise TypeError(f"{label_of(fn)}(): {reason}. Its signature is {signature}.{hint}") from None


_MOST_ORIGINALS = 8
"""How many of its originals a copied call remembers. The limit keeps a loop of `after` calls linear."""


class Thunk:
    """A deferred function call that can be submitted as a job. Create one with `thunk`.

    The function, its arguments and the values that it captures are serialized each time the call is
    submitted, not when it is created. `with_options` and `after` return modified copies.

    Attributes
    ----------
    fn : callable
        The function to call.
    args : tuple
        The positional arguments.
    kwargs : dict
        The keyword arguments.
    options : Options
        How the call is sent and run.
    tags : tuple of str
        The tags that its job gets.
    """

    __slots__ = (
        "_after",
        "_after_any",
        "_any_arguments",
        "_cfg",
        "_id",
        "_name",
        "_originals",
        "_shared",  # only stored pickles have it
        "args",
        "fn",
        "kwargs",
        "options",
        "tags",
    )

    def __init__(
        self,
        fn: Callable[..., Any],
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] | None = None,
        options: Options = NO_OPTIONS,
    ) -> None:
        if not callable(fn):
            raise TypeError(
                f"thunk() expected a callable, got {fn!r}. Pass the function and then its arguments: "
                "thunk(f, 3)"
            )
        self.fn, self.args, self.kwargs, self.options = fn, args, dict(kwargs or {}), options
        self._id: str | None = None
        self._name: JobName | None = None
        self._after: tuple[JobName, ...] = ()
        self._after_any: tuple[JobName, ...] = ()
        self._cfg: JobConfig = {}
        self._any_arguments = False
        self._shared = None
        self._originals: tuple[Thunk, ...] = ()  # the calls that this one was copied from
        self.tags: tuple[str, ...] = ()
        _check_call(fn, args, self.kwargs)

    def __repr__(self) -> str:
        return f"<Thunk {label_of(self.fn)}, {len(self.args)} args, {len(self.kwargs)} kwargs>"

    def with_options(
        self,
        *,
        retries: int | None = None,
        backoff: float | None = None,
        timeout: float | None = None,
        name: str | None = None,
        log: bool | None = None,
        transport: str | None = None,
        capture_limit: int | None = None,
        tags: str | Iterable[str] | None = None,
        ranks: int | None = None,
        resume: bool | None = None,
    ) -> Thunk:
        """Return a copy of this call with different options. Options that are None are left unchanged.

        Parameters
        ----------
        retries : int, optional
            How many times to retry the job after it fails, from 0 to 100.
        backoff : float, optional
            The base delay between attempts in seconds, at most one day.
        timeout : float, optional
            The maximum run time of one attempt, in seconds.
        name : str, optional
            The job's display name.
        log : bool, optional
            Whether to stream the job's stdout and stderr.
        transport : {"auto", "ref", "pickle"}, optional
            How the function is sent; see `udf`.
        capture_limit : int, optional
            The maximum size in bytes of a function that is sent by value, including the data it captures.
        tags : str or iterable of str, optional
            Tags for the job; see `SyncQueue.submit`.
        ranks : int, optional
            Run the function in this many new processes on one worker, as under ``torchrun``. The job's values
            and its result are those of rank 0.
        resume : bool, optional
            Take snapshots of the function while it runs, and continue from the latest one after a crash. A
            retry after an exception starts from the beginning.

        Raises
        ------
        ValueError
            If an option has an invalid value.

        Examples
        --------
        >>> id = q.submit(thunk(train, 0.1).with_options(retries=3, timeout=600))
        """
        call = self._copy()
        if tags is not None:
            call.tags = check_tags(tags)
        call.options = self.options.updated(
            retries=retries,
            backoff=backoff,
            timeout=timeout,
            name=name,
            log=log,
            transport=transport,
            capture_limit=capture_limit,
            ranks=ranks,
            resume=resume,
        )
        return call

    def with_cfg(self, **entries: Unpack[JobConfig]) -> Thunk:
        """Return a copy with extra entries in the envelope's `cfg`. For internal use.

        The values must be plain msgpack types, not tuples or objects. They override the call's own entries.
        """
        call = self._copy()
        call._cfg = {**self._cfg, **entries}
        return call

    def with_any_arguments(self) -> Thunk:
        """Return a copy that is sent by value if its arguments can only be pickled. For internal use.

        By default, such arguments are rejected if the function is sent by reference.
        """
        call = self._copy()
        call._any_arguments = True
        return call

    def after(self, *jobs: str | Thunk, any_ending: bool = False) -> Thunk:
        """Return a copy of this call that starts only after other jobs have finished.

        Parameters
        ----------
        *jobs : str or Thunk
            The dependencies: job ids, or calls that are submitted earlier or in the same `submit_many`.
        any_ending : bool
            If True, start even if a dependency fails or is cancelled. By default, this job fails if a
            dependency fails.

        Examples
        --------
        >>> download = q.submit(thunk(fetch, url))
        >>> id = q.submit(thunk(train, 0.1).after(download))
        """
        call, names = self._copy(), tuple(name_of(job) for job in jobs)
        if any_ending:
            call._after_any += names
        else:
            call._after += names
        return call

    def _copy(self) -> Thunk:
        """Return a copy of this call that is not associated with any job yet."""
        call = object.__new__(type(self))  # `copy.copy` takes several times as long
        for name in copyreg._slotnames(type(self)):  # type: ignore[attr-defined]
            setattr(call, name, getattr(self, name))
        if hasattr(self, "__dict__"):
            vars(call).update(vars(self))
        call._id = call._name = None
        call._originals = (self, *self._originals[:_MOST_ORIGINALS])
        return call

    @property
    def waits(self) -> dict[str, tuple[str, ...]]:
        """The ids of the call's dependencies, under the keys ``after`` and ``after_any``."""
        if not (self._after or self._after_any):
            return {"after": (), "after_any": ()}
        return {
            "after": tuple(name.id for name in self._after),
            "after_any": tuple(name.id for name in self._after_any),
        }

    @property
    def id(self) -> str | None:
        """The id of the call's latest job. None before the first submit, unless a call depends on it."""
        return self._id if self._name is None else self._name.id

    def named_ids(self) -> list[str]:
        """Return the ids by which other calls refer to this call or its originals. For internal use."""
        return [call._name.id for call in (self, *self._originals) if call._name is not None]

    def reserve_id(self) -> None:
        """Make the calls that depend on this one refer to its next job. For internal use."""
        if self._name is not None:
            self._name.reserve()

    def take_id(self, id: str | None = None) -> str:
        """Record and return the id of the call's latest job, by default a new id. For internal use."""
        reserved = None if self._name is None else self._name.take()
        self._id = id = id or reserved or new_id()
        if self._name is not None:
            self._name.id = id
        return id

    @property
    def cfg(self) -> JobConfig:
        """The entries of `with_cfg`. For internal use."""
        return self._cfg

    @property
    def pool(self) -> str:
        """What identifies the executor that the call belongs to, if any. For internal use."""
        return ""

    @property
    def takes_any_arguments(self) -> bool:
        """Whether this call is a result of `with_any_arguments`. For internal use."""
        return self._any_arguments

    def arguments(self) -> list[Any]:
        """Return the values that the function is called with. For internal use."""
        return [*self.args, *self.kwargs.values()]

    def parameters(self) -> list[str] | None:
        """Return the names of the function's positional parameters, if they are known. For internal use."""
        known = _signature(self.fn)
        return None if known is None else known.names

    def __envelope__(
        self,
        *,
        id: str,
        plane: Plane | None = None,
        key: str | None = None,
        parent: str | None = None,
        shared: dict[Any, Any] | None = None,
        split: Split | None = None,
    ) -> Envelope:
        """Return the envelope to submit. Queues call this method.

        Parameters
        ----------
        shared : dict, optional
            A cache for one batch, so that calls of the same function serialize it only once. The entry
            `CALLS` may list the calls of the batch, which can then share a parcel.
        split : Split, optional
            Collects the large parts of the arguments and of the captured values.

        Raises
        ------
        PackError
            If an argument is too large, or if the function is sent by reference and the wire format does not
            support an argument.
        CaptureError, TransportError
            If the function cannot be serialized.
        """
        from lakeshore.functions.envelopes import (
            Builder,  # this loads cloudpickle, which `@udf` does not need
        )

        return Builder(self, plane, {} if shared is None else shared, split).envelope(id, key, parent)


def name_of(job: str | Thunk) -> JobName:
    """Return the `JobName` for a job id or a call."""
    if not isinstance(job, Thunk):
        return JobName(check_id(job))
    if job._name is None:
        job._name = JobName(job._id)
    return job._name


def result_of(job: str | Thunk | list[Any] | tuple[Any, ...] | Mapping[Any, Any]) -> Any:
    """Return a placeholder for a job's result, to pass as an argument to a later job.

    The later job starts once that job has succeeded. Its worker reads the result directly, so the result is
    not copied into the queue.

    Parameters
    ----------
    job : str, Thunk, list, tuple or dict
        A job id, or a call that is submitted earlier or in the same `submit_many`. A call refers to its
        latest job. A list or tuple of jobs gives a list of placeholders, and a dict gives a dict of them.

    Examples
    --------
    >>> model = q.submit(thunk(train, 100))
    >>> score = q.submit(thunk(evaluate, result_of(model)))
    >>> best = q.submit(thunk(max, result_of([score, other])))
    """
    if isinstance(job, (list, tuple)):
        return [result_of(item) for item in job]
    if isinstance(job, Mapping):
        return {key: result_of(item) for key, item in job.items()}
    name = name_of(job)
    if (fetch := given_results.get().get(name.id)) is not None:
        return fetch()
    return ResultOf(name.id, name if isinstance(job, Thunk) else None)


def thunk(fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Thunk:
    """Create a deferred call ``fn(*args, **kwargs)`` that can be submitted to a queue.

    The function is not called here. The arguments are checked against its signature immediately.

    Parameters
    ----------
    fn : callable
        The job function. It can be sync or async, and it can be a generator. A `udf` keeps its options.
    *args, **kwargs
        The arguments for `fn`. Set job options, such as retries, with `Thunk.with_options`.

    Returns
    -------
    Thunk
        The call, to pass to `SyncQueue.submit` or `Queue.submit`.

    Raises
    ------
    TypeError
        If `fn` is not callable, or if the arguments do not match its signature.

    Examples
    --------
    >>> id = q.submit(thunk(train, 0.1, epochs=3))
    """
    options = getattr(type(fn), "thunk_options", None)
    kind: type[Thunk] = getattr(type(fn), "thunk_type", Thunk)
    return kind(fn, args, kwargs, options(fn) if options is not None else NO_OPTIONS)


class JobName:
    """The id of a call's latest job, or of its next job if that id has been reserved.

    Every submit of a call creates a new job. Dependent calls hold this object and read the id when they are
    submitted, so a resubmitted graph refers to its new jobs.
    """

    __slots__ = ("_reserved", "id")

    def __init__(self, id: str | None) -> None:
        self._reserved: list[str] = []
        self.id = id or self.reserve()

    def __call__(self) -> str:
        """Return the id."""
        return self.id

    def reserve(self) -> str:
        """Reserve an id for the call's next job, switch to that id and return it."""
        if not self._reserved:
            self.id = new_id()
            self._reserved.append(self.id)
        return self.id

    def take(self) -> str | None:
        """Return the reserved id exactly once, even if several threads submit the call, and then None."""
        try:
            return self._reserved.pop()
        except IndexError:
            return None
