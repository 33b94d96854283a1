"""Turns a `Thunk` into its envelope: as a plain call if that is enough, and otherwise as a parcel."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast

from lakeshore.analysis.editable import is_editable
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base import hooks
from lakeshore.base.integrations.registry import package_of
from lakeshore.base.warning import warn_user
from lakeshore.context import active_context
from lakeshore.errors import PackError, TransportError
from lakeshore.functions import plain, submitter, transport, uses
from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.logs import logging_setup
from lakeshore.functions.plain import Arguments, NeedsParcel, PlainPickler, Uses
from lakeshore.functions.reference import by_reference, with_code
from lakeshore.functions.source import kind_of, label_of
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.hosted import host_of
from lakeshore.planes.place import working_folder
from lakeshore.wire import Envelope, pack, pack_apart
from lakeshore.wire.content import Part, Split
from lakeshore.wire.envelope import ACCEPTS
from lakeshore.wire.origin import is_submitted_call
from lakeshore.wire.ranks import on_ranks
from lakeshore.wire.resumable import Resume, resuming
from lakeshore.wire.versions import WIRE_VERSION

if TYPE_CHECKING:
    from lakeshore.functions.options import Options
    from lakeshore.shipping.manifest import FileOptions
    from lakeshore.wire.job_config import JobConfig

_NO_ARGS: Final = pack([])
_NO_KWARGS: Final = pack({})
_SCALARS: Final = ATOMS - {str}
_ONLY_SCALARS: Final = Arguments(set(), [])


class Call(Protocol):
    """What is read of a `Thunk`."""

    fn: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    options: Options

    @property
    def cfg(self) -> JobConfig: ...  # noqa: D102
    @property
    def takes_any_arguments(self) -> bool: ...  # noqa: D102
    def arguments(self) -> list[Any]: ...  # noqa: D102
    def parameters(self) -> list[str] | None: ...  # noqa: D102


class Described(NamedTuple):
    """A call as a parcel: the envelope's `fn`, the arguments that stay outside, and further options."""

    fn: dict[str, Any]
    args: list[Any]
    kwargs: dict[str, Any]
    cfg: dict[str, Any]
    resume: Resume | None


@dataclass(slots=True)
class _Function:
    """What the calls of one function share in a batch. It keeps `fn` alive, so that its id is not reused.

    Attributes
    ----------
    code : dict or None
        The git tree that has been uploaded for the `reference`.
    plain : tuple or None
        The function without arguments, what it uses, and its content.
    captured : list or None
        The objects in its closure, once an argument may be one of them.
    """

    fn: object
    reference: dict[str, Any] | None
    code: dict[str, Any] | None
    logging: Any
    plain: tuple[dict[str, Any], Uses, dict[str, Part]] | None = None
    captured: list[object] | None = None
    packages: dict[object, Any] = field(default_factory=dict)


class Builder:
    """Builds the envelope of one call. `batch` is a cache for the calls that are submitted together."""

    __slots__ = ("_batch", "_call", "_cfg", "_function", "_plane", "_split")

    def __init__(self, call: Call, plane: Plane | None, batch: dict[Any, Any], split: Split | None) -> None:
        self._call, self._plane, self._batch, self._split = call, plane, batch, split
        self._cfg = call.options.cfg()
        if call.options.resume and kind_of(call.fn) in ("async", "asyncgen"):
            raise TransportError(
                f"{label_of(call.fn)}() is async, so it cannot resume from snapshots. Submit it without "
                "resume, and save its progress with run.checkpoint."
            )
        if split is not None:
            split.label = lambda _: f"the data of {call.options.name or label_of(call.fn)}"
        key = id(call.fn), call.options.transport, call.options.capture_limit
        if key not in batch:
            batch[key] = _Function(call.fn, *self._reference(), logging_setup())
        self._function: _Function = batch[key]

    def _reference(self) -> tuple[dict[str, Any] | None, dict[str, Any] | None]:
        """Return the name by which a worker can import the function, and the git tree that it then needs."""
        fn, how = self._call.fn, self._call.options.transport
        if how == "pickle":
            return None, None
        remote = None if self._plane is None else capabilities(self._plane).remote
        if remote is not None and (how == "ref" or not self._needs_owners_folder()):
            pushed = with_code(fn, remote, force=how == "ref")
            if pushed is not None:
                return pushed
        reference = by_reference(fn, force=how == "ref")
        if reference is None and how == "ref":
            raise TransportError(
                f"cannot send {label_of(fn)}() by reference (as a name to import), because a worker cannot "
                "import this function. Move the function to the top level of a module, or use "
                "transport='pickle'."
            )
        return reference, None

    def _needs_owners_folder(self) -> bool:
        """Return whether a member's function does without a git tree, which lacks the ignored data."""
        from lakeshore.shipping import standby  # only a submit to a control plane needs it

        assert self._plane is not None
        reference = by_reference(self._call.fn, force=True) if standby.is_needed(self._plane) else None
        if reference is None:
            return False
        return standby.has_own_workers_here(self._plane) or plain.finds_files(reference["module"])

    def envelope(self, id: str, key: str | None, parent: str | None) -> Envelope:
        """Return the envelope."""
        call, cfg, split, function = self._call, self._cfg, self._split, self._function
        try:
            fn, args, kwargs = self._as_plain_call()
        except NeedsParcel:
            fn = None
        if fn is None:  # outside the handler, so that errors raised here are not chained to it
            fn, args, kwargs = self._as_parcel(id)
        if call.options.ranks:
            from lakeshore.functions import fixed_ranks  # few jobs have ranks

            if fn["kind"] != "ref":  # otherwise each rank imports the module
                fixed_ranks.check_function(call.fn)
            fn = on_ranks(fn, call.options.ranks)
        if call.args and (names := call.parameters()) is not None:
            cfg["params"] = names[: len(call.args)]
        if function.code is not None and "module" in fn:
            cfg["code"] = function.code
        if function.logging is not None:
            cfg["logging"] = function.logging
        cfg.update(call.cfg)
        if "process" not in cfg and (kernel := submitter.kernel()):
            fn = {**fn, "kernel": kernel}
        self._add_files(has_parcel="parcel" in fn)
        context = active_context()
        prefix = "" if context is None else context.prefix
        if parent is None and context is not None:
            parent = context.invocation_id
        content = () if split is None else tuple(split.parts)
        if "holds" in cfg:  # content that is already stored, and that the job opens by name
            content = tuple(dict.fromkeys([*content, *cfg.pop("holds")]))
        return Envelope(id, fn, args, kwargs, prefix, key, cfg, parent, WIRE_VERSION, content, ACCEPTS)

    def _packed(self, args: list[Any], kwargs: dict[str, Any]) -> tuple[bytes, bytes]:
        packed = pack_apart(args, at="args", split=self._split)
        of_kwargs = b"".join(pack_apart(kwargs, at="kwargs", split=self._split).whole()) if kwargs else None
        return cast("bytes", packed) if packed.leaves else packed.data, of_kwargs or _NO_KWARGS

    def _as_plain_call(self) -> tuple[dict[str, Any] | None, bytes, bytes]:
        """Return the envelope's `fn`, `args` and `kwargs`, or raise `NeedsParcel`."""
        call, function = self._call, self._function
        reference = function.reference
        if is_submitted_call(call.cfg) or self._batch.get(call):
            raise NeedsParcel
        is_fixed = "process" in call.cfg or call.options.transport == "ref"
        values = [*call.args, *call.kwargs.values()]
        arguments = (
            _ONLY_SCALARS if is_fixed or _SCALARS.issuperset(map(type, values)) else Arguments.of(values)
        )
        may_pickle = reference is None or (call.takes_any_arguments and not is_fixed)
        packed = None
        # The workers of a shared plane may refuse pickles.
        if arguments.is_faithful or not may_pickle or (reference and self._plane and not self._plane.trusted):
            try:
                packed = self._packed(list(call.args), call.kwargs)
            except PackError as error:
                if not may_pickle:
                    raise PackError(
                        f"{error}. The worker imports {label_of(call.fn)}() by name, so neither the function "
                        "nor its arguments are pickled. To pickle both, use transport='pickle'."
                    ) from None
        if arguments.has_device or (call.options.resume and not is_fixed):
            raise NeedsParcel
        plain.check_texts(arguments.texts)
        decoders = () if arguments is _ONLY_SCALARS and not is_fixed else uses.codec_modules(values)
        if packed is None:
            described, used = self._bound()
            packed = _NO_ARGS, _NO_KWARGS
        else:
            described, used = self._alone(arguments, is_fixed=is_fixed)
        if not is_fixed:
            used.check(decoders)
        fn = self._with_uses(described, decoders)
        if call.options.resume:
            fn = resuming(fn, hooks.resume_option(self._plane, "ref", {}))
        return fn, *packed

    def _alone(self, arguments: Arguments, *, is_fixed: bool) -> tuple[dict[str, Any], Uses]:
        """Describe the function without its arguments. A batch does this once."""
        call, function, split = self._call, self._function, self._split
        if function.plain is None and function.reference is None:
            described, used = self._by_value((), {})
            parts = {name: split.parts[name] for name in described.get("content", ())} if split else {}
            function.plain = described, used, parts
        elif function.plain is None:
            assert function.reference is not None
            module = function.reference["module"]
            packages = set(map(package_of, self._imports_of_reference()))
            if not is_fixed and (plain.is_changed(module) if function.code else is_editable(module)):
                raise NeedsParcel
            function.plain = function.reference, Uses(frozenset(packages)), {}
        described, used, parts = function.plain
        if arguments.mutable and function.reference is None:
            if function.captured is None:
                function.captured = plain.captured_parts(call.fn)
            if arguments.share_with(function.captured):
                raise NeedsParcel
        if parts and split is not None:
            split.parts |= parts
        return described, used

    def _bound(self) -> tuple[dict[str, Any], Uses]:
        """Describe the function together with its arguments."""
        from lakeshore.functions.results import shown  # most calls do not need it

        call = self._call
        if self._split is not None:
            self._split.take()  # discard the parts of the arguments that were packed before an error
        found = self._by_value(call.args, call.kwargs)
        shown_kwargs = {name: shown(value) for name, value in call.kwargs.items()}
        self._cfg["shown"] = [pack(list(map(shown, call.args))), pack(shown_kwargs)]
        return found

    def _by_value(self, args: Any, kwargs: dict[str, Any]) -> tuple[dict[str, Any], Uses]:
        call = self._call
        kind = getattr(type(call.fn), "pickler_class", PlainPickler)
        return transport.by_value(call.fn, args, kwargs, kind, call.options.capture_limit, self._split)

    def _as_parcel(self, id: str) -> tuple[dict[str, Any], bytes, bytes]:
        call = self._call
        if self._split is not None:
            self._split.take()
        made: Described = hooks.describe_parcel(
            call, self._function.reference, id, self._plane, self._split, self._batch
        )
        self._cfg.pop("shown", None)
        self._cfg.update(cast("JobConfig", made.cfg))
        fn = self._with_uses(made.fn, uses.codec_modules([*made.args, *made.kwargs.values()]))
        if made.resume is not None:
            fn = resuming(fn, made.resume)
        return fn, *self._packed(made.args, made.kwargs)

    def _imports_of_reference(self) -> set[str]:
        """Return the installed modules that a function uses which is sent by name."""
        function = self._function
        assert function.reference is not None
        module = function.reference["module"]
        body = function.fn.fn if isinstance(function.fn, BodyWrapper) else function.fn
        modules = set() if function.code else uses.installed([module])
        if type(body) is FunctionType and (function.code or uses.third_party([module])):
            modules |= uses.imports_of(body.__code__)
        return modules

    def _with_uses(self, described: dict[str, Any], decoders: Any) -> dict[str, Any]:
        """Replace the ``modules`` of a serialized function with the packages that the call uses."""
        known = self._function.packages
        key = tuple(described.get("modules", ())), frozenset(decoders)
        if key not in known:
            modules = self._imports_of_reference() if described["kind"] == "ref" else set()
            modules.update(key[0])
            known[key] = uses.packages_of(modules, decoders) if modules or decoders else []
        if not known[key] and "modules" not in described:
            return described
        rest = {name: value for name, value in described.items() if name != "modules"}
        return {**rest, "uses": known[key]} if known[key] else rest

    def _add_files(self, *, has_parcel: bool) -> None:
        """Add the options that send the job's files to a host, or those of `lakeshore.shipping.standby`."""
        cfg, plane = self._cfg, self._plane
        placement = None if plane is None else host_of(plane).placement()
        if placement is not None:
            cfg["origin"] = {"folder": working_folder(), **cfg.get("origin", {}), **placement}
            if "files" in cfg:  # of a cell or a notebook
                cfg["files"] = cfg["files"].option(self._split)
            elif (folder := cfg["origin"]["folder"]) is not None:
                cfg.update(cast("JobConfig", self._file_options(folder, has_parcel=has_parcel)))
        elif plane is not None and hasattr(plane, "token_user"):
            from lakeshore.shipping import standby  # only a submit to a control plane needs it

            if (shipment := cfg.get("standby")) is not None:  # as above
                cfg.update({"files": shipment.option(self._split), "standby": shipment.standby_option()})
                cfg.update(shipment.own_workers_option())
            elif standby.is_needed(plane) and (folder := working_folder()) is not None:
                cfg.update(cast("JobConfig", self._file_options(folder, has_parcel=has_parcel)))
                cfg["standby"] = standby.option_for(folder, "function")

    def _file_options(self, folder: str, *, has_parcel: bool) -> FileOptions:
        from lakeshore.shipping.call_files import CallFiles  # only a submit to a host needs it

        call = self._call
        key = (CallFiles, id(call.fn), folder)
        if key not in self._batch:
            self._batch[key] = CallFiles(Path(folder), call.fn, self._plane, warn_user)
        files: CallFiles = self._batch[key]
        opened = hooks.opened_files([call.fn, *call.arguments()]) if has_parcel else []
        return files.options([*call.arguments(), *opened], self._split)
