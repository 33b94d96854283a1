"""`thunk`: a deferred function call with its options. Submitting a thunk turns it into an envelope."""

from __future__ import annotations

import builtins
import contextlib
import copyreg
import difflib
import inspect
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from types import FunctionType
from typing import TYPE_CHECKING, Any, NamedTuple, Unpack, cast
from weakref import WeakKeyDictionary

from lakeshore.base import hooks
from lakeshore.base.warning import warn_user
from lakeshore.context import active_context
from lakeshore.errors import PackError, TransportError
from lakeshore.functions import submitter, uses
from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.deferred import has_lazy_annotations, without_annotations
from lakeshore.functions.job_name import JobName
from lakeshore.functions.logs import logging_setup
from lakeshore.functions.reference import by_reference, with_code
from lakeshore.functions.source import kind_of, label_of, signature_of
from lakeshore.ids import new_id
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane, check_id, check_name, check_number, check_tags
from lakeshore.planes.hosted import host_of
from lakeshore.planes.place import working_folder
from lakeshore.wire import Envelope, ResultOf, pack, pack_apart
from lakeshore.wire.codecs import given_results
from lakeshore.wire.content import Split
from lakeshore.wire.envelope import ACCEPTS
from lakeshore.wire.origin import is_submitted_call
from lakeshore.wire.ranks import check_ranks, on_ranks
from lakeshore.wire.resumable import Resume, resuming
from lakeshore.wire.versions import WIRE_VERSION

if TYPE_CHECKING:
    from lakeshore.functions.project.needs import Needs
    from lakeshore.shipping.manifest import FileOptions
    from lakeshore.wire.job_config import JobConfig

MAX_RETRIES = 100
MAX_BACKOFF = 86400.0
TRANSPORTS = ("auto", "ref", "pickle")
TRIAL = "trial"
"""The id of an envelope that is only measured."""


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


def _check_resumable(fn: Callable[..., Any]) -> None:
    """Raise `TransportError` for a function of which no snapshot can be taken."""
    if kind_of(fn) in ("async", "asyncgen"):
        raise TransportError(
            f"{label_of(fn)}() is async, so it cannot resume from snapshots. Submit it without resume, and "
            "save its progress with run.checkpoint."
        )


class Described(NamedTuple):
    """A call as a parcel: the envelope's `fn`, the arguments that stay outside, and further options."""

    fn: dict[str, Any]
    args: list[Any]
    kwargs: dict[str, Any]
    cfg: dict[str, Any]
    resume: Resume | None


_NO_ARGS, _NO_KWARGS = pack([]), pack({})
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
        "_shared",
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
        self._shared: list[Any] | None = None
        self._id: str | None = None
        self._name: JobName | None = None
        self._after: tuple[JobName, ...] = ()
        self._after_any: tuple[JobName, ...] = ()
        self._cfg: JobConfig = {}
        self._any_arguments = False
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
        call._shared = call._id = call._name = None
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

    def sharing(self, shared: list[Any]) -> Thunk:
        """Return this call. Calls that are given the same `shared` list serialize their function once."""
        self._shared = shared
        return self

    @property
    def cfg(self) -> JobConfig:
        """The entries of `with_cfg`. For internal use."""
        return self._cfg

    @property
    def pool(self) -> str:
        """What identifies the executor that the call belongs to, if any. For internal use."""
        return ""

    def with_later(self, batch: Mapping[Any, Any]) -> Sequence[Thunk]:
        """Return this call, and those of a batch that can share its parcel. For internal use."""
        calls: Sequence[Thunk] = batch.get(Thunk, ())
        return calls[calls.index(self) :] if self in calls else [self]

    def has_wire_arguments(self, plane: Plane | None) -> bool:
        """Return whether all arguments stay in the envelope, for workers that refuse pickles."""
        from lakeshore.functions.pooled import needs_pickle

        if plane is None or by_reference(self.fn) is None or plane.trusted:
            return False
        try:
            pack_apart(self._arguments(), split=Split(lambda: True))
        except PackError:
            return False
        return not needs_pickle(self._arguments())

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
            A cache for one batch, so that calls of the same function serialize it only once.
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
        # This loads cloudpickle, which `@udf` does not need.
        from lakeshore.functions.project import sending

        fn, limit, cfg = self.fn, self.options.capture_limit, self.options.cfg()
        transport = self.options.transport or "auto"
        if self.options.resume:
            _check_resumable(fn)
        if is_submitted_call(self._cfg):
            return self._as_parcel(id, plane, key, parent, {} if shared is None else shared, split)
        has_project = "process" not in self._cfg  # a `run` cell has its own modules and settings
        strings = sending.names_in([*self.args, *self.kwargs.values()]) if has_project else None
        known = self._shared if shared is None else self._known_in(shared, strings)
        if strings and shared is None:  # the other calls may name other modules
            known = None
        batch = {} if shared is None else shared
        refused: PackError | None = None
        if split is not None:
            split.label = lambda _: f"the data of {self.options.name or label_of(fn)}"
        try:
            packed = pack_apart(list(self.args), at="args", split=split)
            args = cast("bytes", packed) if packed.leaves else packed.data
            kwargs = (
                b"".join(pack_apart(self.kwargs, at="kwargs", split=split).whole())
                if self.kwargs
                else _NO_KWARGS
            )
        except PackError as error:
            refused = error
        if refused is not None:  # outside the handler, so that errors raised here are not chained to it
            may_pickle = transport == "pickle" or (transport == "auto" and self._any_arguments)
            if not may_pickle and by_reference(fn, force=transport == "ref") is not None:
                raise PackError(
                    f"{refused}. The worker imports {label_of(fn)}() by name, so neither the function "
                    "nor its arguments are pickled. To pickle both, use transport='pickle'."
                )
            args, kwargs, code, setup = _NO_ARGS, _NO_KWARGS, None, logging_setup()
            if split is not None:
                split.take()  # discard the parts of the arguments that were packed before the error
            described = sending.describe(
                fn,
                strings,
                transport=transport,
                capture_limit=limit,
                args=self.args,
                kwargs=self.kwargs,
                split=split,
                plane=plane,
            )
            from lakeshore.functions.results import shown  # loads cloudpickle, too

            shown_args = [shown(value) for value in self.args]
            shown_kwargs = {name: shown(value) for name, value in self.kwargs.items()}
            if "clients" in described and described["clients"]["has_keys"]:
                shown_args = [hooks.without_keys(value) for value in shown_args]
                shown_kwargs = {name: hooks.without_keys(each) for name, each in shown_kwargs.items()}
            cfg["shown"] = [pack(shown_args), pack(shown_kwargs)]
        elif known:
            described, code, setup, parts = known[0]
            if parts and split is not None:
                split.parts |= parts
        else:
            pushed, setup = None, logging_setup()
            remote = None if plane is None or transport == "pickle" else capabilities(plane).remote
            if remote is not None and (transport == "ref" or not sending.needs_owners_folder(fn, remote)):
                pushed = with_code(fn, remote, force=transport == "ref")
            if pushed is None:
                described = sending.describe(
                    fn, strings, transport=transport, capture_limit=limit, split=split, plane=plane
                )
                code = None
            else:
                reference, code = pushed
                described = reference if transport == "ref" else sending.beyond_git_tree(reference)
            if known is not None:
                parts = split and {name: split.parts[name] for name in described.get("content", ())}
                known.append((described, code, setup, parts))
        described = self._with_uses(described, batch, has_code=code is not None)
        if self.options.ranks:
            from lakeshore.functions import fixed_ranks  # few jobs have ranks

            if described["kind"] != "ref":  # otherwise each rank imports the module
                fixed_ranks.check_function(fn)
            described = on_ranks(described, self.options.ranks)
            states = hooks.seeded_states()
            if states and described["rank_kind"] != "ref" and fixed_ranks.is_seeded_by_rank(fn):
                warn_user(
                    "the seed depends on RANK, but it was set before the ranks exist, so they start without "
                    "a seed. Set it inside the function"
                )
            elif states:
                cfg["random_states"] = pack(states)
        if self.options.resume:
            from lakeshore.functions.resumable import with_resume  # few jobs resume

            described = with_resume(described, fn, plane, batch)
        if self.args and (signature := _signature(fn)) is not None:
            cfg["params"] = signature.names[: len(self.args)]
        if code is not None:
            cfg["code"] = code
        if setup is not None:
            cfg["logging"] = setup
        cfg.update(self._cfg)
        if has_project:
            needs = self._needs_beyond(described.get("needs"))
            call = sending.Call(self.fn, self._arguments, needs, cfg)
            described = sending.with_project(described, call, plane, split, batch)
        return self._finished(id, described, args, kwargs, cfg, plane, key, parent, shared, split)

    def _as_parcel(
        self,
        id: str,
        plane: Plane | None,
        key: str | None,
        parent: str | None,
        batch: dict[Any, Any],
        split: Split | None,
    ) -> Envelope:
        cfg = self.options.cfg()
        transport = self.options.transport or "auto"
        reference = None if transport == "pickle" else by_reference(self.fn)
        remote = None if plane is None or transport == "pickle" else capabilities(plane).remote
        if remote is not None:
            from lakeshore.functions.project import sending

            if (with_code, self.fn.__class__, builtins.id(self.fn)) not in batch:
                pushed = (
                    None
                    if sending.needs_owners_folder(self.fn, remote)
                    else with_code(self.fn, remote, force=False)
                )
                batch[with_code, self.fn.__class__, builtins.id(self.fn)] = pushed
            if pushed := batch[with_code, self.fn.__class__, builtins.id(self.fn)]:
                reference, cfg["code"] = pushed
        made: Described = hooks.describe_parcel(self, reference, id, plane, split, batch)
        args = b"".join(pack_apart(made.args, at="args", split=split).whole())
        kwargs = b"".join(pack_apart(made.kwargs, at="kwargs", split=split).whole())
        described = self._with_uses(made.fn, batch, has_code="code" in cfg)
        if kernel := submitter.kernel():
            described = {**described, "kernel": kernel}
        if self.options.ranks:
            from lakeshore.functions import fixed_ranks  # few jobs have ranks

            if described["kind"] != "ref":  # otherwise each rank imports the module
                fixed_ranks.check_function(self.fn)
            described = on_ranks(described, self.options.ranks)
        if made.resume is not None:
            described = resuming(described, made.resume | {"kind": described["kind"]})
        if self.args and (signature := _signature(self.fn)) is not None:
            cfg["params"] = signature.names[: len(self.args)]
        if (setup := logging_setup()) is not None:
            cfg["logging"] = setup
        cfg.update(cast("JobConfig", made.cfg) | self._cfg)
        return self._finished(id, described, args, kwargs, cfg, plane, key, parent, batch, split)

    def _finished(
        self,
        id: str,
        described: dict[str, Any],
        args: bytes,
        kwargs: bytes,
        cfg: JobConfig,
        plane: Plane | None,
        key: str | None,
        parent: str | None,
        shared: dict[Any, Any] | None,
        split: Split | None,
    ) -> Envelope:
        has_clients = "clients" in described
        placement = None if plane is None else host_of(plane).placement()
        if placement is not None:
            cfg["origin"] = {"folder": working_folder(), **cfg.get("origin", {}), **placement}
            files = self._file_options(cfg["origin"]["folder"], plane, shared, split, has_clients)
            cfg.update(cast("JobConfig", files))
        elif plane is not None and hasattr(plane, "token_user"):
            cfg.update(self._standby_options(plane, shared, split, has_clients))
        context = active_context()
        prefix = "" if context is None else context.prefix
        if parent is None and context is not None:
            parent = context.invocation_id
        content = () if split is None else tuple(split.parts)
        if "holds" in cfg:  # content that is already stored, and that the job opens by name
            content = tuple(dict.fromkeys([*content, *cfg.pop("holds")]))
        return Envelope(id, described, args, kwargs, prefix, key, cfg, parent, WIRE_VERSION, content, ACCEPTS)

    def _standby_options(
        self, plane: Plane, batch: dict[Any, Any] | None, split: Split | None, has_clients: bool
    ) -> JobConfig:
        """Return the options that send the files of a job with an owner. See `lakeshore.shipping.standby`."""
        from lakeshore.shipping import standby  # only a submit to a control plane needs it

        if (shipment := self._cfg.get("standby")) is not None:  # of a cell or a notebook
            options: JobConfig = {"files": shipment.option(split), "standby": shipment.standby_option()}
            return options | cast("JobConfig", shipment.own_workers_option())
        folder = working_folder() if standby.is_needed(plane) else None
        if folder is None:
            return {}
        files = cast("JobConfig", self._file_options(folder, plane, batch, split, has_clients))
        return files | {"standby": standby.option_for(folder, "function")}

    def _file_options(
        self,
        folder: str | None,
        plane: Plane | None,
        batch: dict[Any, Any] | None,
        split: Split | None,
        has_clients: bool,
    ) -> FileOptions:
        """Return the options that send the call's files and modules from `folder` to a host."""
        # Only a submit to a host needs these modules.
        from lakeshore.shipping.call_files import CallFiles
        from lakeshore.shipping.shipment import Shipment

        shipment = self._cfg.get("files")
        if isinstance(shipment, Shipment):  # of a cell or a notebook
            return {"files": shipment.option(split)}
        if folder is None:
            return {}
        if batch is None:
            batch = {}
        key = (CallFiles, id(self.fn), folder)
        if key not in batch:
            batch[key] = CallFiles(Path(folder), self.fn, plane, warn_user)
        files: CallFiles = batch[key]
        arguments = self._arguments()
        opened = hooks.opened_files([self.fn, *arguments]) if has_clients else []
        return files.options([*arguments, *opened], split)

    def _needs_beyond(self, of_function: Needs | None) -> Needs | None:
        """Return what the call needs from the user's project, given what its function does."""
        return of_function

    def arguments(self) -> list[Any]:
        """Return the values that the function is called with. For internal use."""
        return self._arguments()

    def _arguments(self) -> list[Any]:
        """Return the values that the function is called with, which may name files."""
        return [*self.args, *self.kwargs.values()]

    def _with_uses(
        self, described: dict[str, Any], batch: dict[Any, Any], *, has_code: bool
    ) -> dict[str, Any]:
        """Replace the ``modules`` of a serialized function with the packages that the call uses."""
        modules = described.get("modules", ())
        if described["kind"] == "ref":
            body = self.fn.fn if isinstance(self.fn, BodyWrapper) else self.fn
            modules = set() if has_code else uses.installed([described["module"]])
            if type(body) is FunctionType and (has_code or uses.third_party([described["module"]])):
                modules |= uses.imports_of(body.__code__)
        decoders = uses.codec_modules((*self.args, *self.kwargs.values()))
        if not (modules or decoders):
            return described
        rest = {name: value for name, value in described.items() if name != "modules"}
        key = (frozenset(modules), frozenset(decoders))
        if key not in batch:
            batch[key] = uses.packages_of(modules, decoders)
        packages = batch[key]
        return {**rest, "uses": packages} if packages else rest

    def _known_in(self, batch: dict[Any, tuple[Any, list[Any]]], strings: object) -> list[Any]:
        """Return the list that the calls of this function share in a batch."""
        key = (id(self.fn), self.options.transport, self.options.capture_limit, strings)
        return batch.setdefault(key, (self.fn, []))[1]  # keep `fn` alive, so that its id is not reused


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
