"""Serializes a function by reference or by value at submit time, and checks and loads it on the worker.

A submit rejects what cannot be serialized, and a worker rejects what it is not allowed to run. The worker
makes its checks before it unpickles or imports anything.
"""

from __future__ import annotations

import functools
import hashlib
import io
import itertools
import os
import pickle
import platform
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import cloudpickle

from lakeshore.analysis.editable import is_editable
from lakeshore.analysis.modules import is_users_module
from lakeshore.base import hooks
from lakeshore.base.patching import Assigned
from lakeshore.base.text import nearest
from lakeshore.base.text import size as shown_size
from lakeshore.base.warning import warn_user
from lakeshore.errors import (
    CaptureError,
    CaptureTooLarge,
    DispatchError,
    NotImportable,
    PickleRefused,
    PlaneUnavailable,
    RuntimeMismatch,
    TransportError,
)
from lakeshore.functions import cache, capture, process_objects, uses
from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.deferred import annotation_state, generic_state
from lakeshore.functions.pickler import (
    PROTOCOL,
    Culprit,
    Pickler,
    SmallFile,
    Unportable,
    loads,
    size_of,
    try_load,
)
from lakeshore.functions.project import running, surroundings
from lakeshore.functions.project.mentions import is_self_contained
from lakeshore.functions.reference import by_reference, from_registry, resolve_mounted, resolve_reference
from lakeshore.functions.source import Block, label_of, qualname_of, register_lines, source_text, where
from lakeshore.inventory import current_inventory
from lakeshore.planes.requirements import Requirements, listed, worker_advice
from lakeshore.wire.codecs import marks_in
from lakeshore.wire.content import Split
from lakeshore.wire.large import LARGE, Source
from lakeshore.wire.pieces import Assembled, is_plain_recipe, names_in

if TYPE_CHECKING:
    from lakeshore.planes.contract import Plane
    from lakeshore.shipping.git_trees.mount import Mount

__all__ = ["capture_report", "describe", "resolve"]

WARN_BYTES = 1 << 20
_IN_PARTS = "pickle in parts"
"""The `kind` of a pickle that has separate containers, or the recipes of clients."""

_named_parts: WeakKeyDictionary[Split, set[str]] = WeakKeyDictionary()
_with_keys: WeakSet[Split] = WeakSet()

RUNTIME = {
    "python": platform.python_version(),
    "impl": sys.implementation.name,
    "cloudpickle": cloudpickle.__version__,
    "pickle_protocol": PROTOCOL,
    "platform": f"{sys.platform}-{platform.machine()}",
}


def describe(
    fn: Callable[..., Any],
    *,
    transport: str = "auto",
    capture_limit: int | None = None,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    split: Split | None = None,
    strings: frozenset[str] | None = None,
    plane: Plane | None = None,
) -> dict[str, Any]:
    """Serialize a function and return the envelope's `fn` field.

    Parameters
    ----------
    transport : {"auto", "ref", "pickle"}
        "ref" sends the module and name, and "pickle" sends the function by value. "auto" uses a reference if
        every worker can import the function: its module is installed and was not edited since the import.
    capture_limit : int, optional
        The maximum size of a by-value function in bytes, or None for no limit.
    args, kwargs
        Arguments to bind to the function and include in its pickle.
    split : Split, optional
        Collects the pickle's large buffers, and the pickle itself if it is large. The ``content`` entry of
        the result lists their names.
    strings : frozenset of str, optional
        For the call of a job, `needs.names_in` its other arguments. The result then has the call's `Needs`
        under ``needs``, if there are any. The caller must replace that entry.
    plane : Plane, optional
        The plane of that job. In a notebook, the call may then have clients, as a ``run`` cell may.

    Raises
    ------
    TransportError
        If `transport` is "ref" and the function cannot be imported by name.
    CaptureError
        If the function captures a value that cannot be pickled or unpickled, or exceeds `capture_limit`.
    """
    kwargs = kwargs or {}
    if transport == "ref" or (transport == "auto" and not args and not kwargs):
        reference = by_reference(fn, force=transport == "ref")
        if reference is not None and (strings is None or transport == "ref"):
            return reference
        if reference is not None and strings is not None:
            reference = with_needs(reference, strings)
            if plane is None or not _changes_client(reference):
                return reference
        if transport == "ref":
            raise TransportError(
                f"cannot send {label_of(fn)}() by reference (as a name to import), because a worker cannot "
                "import this function. Move the function to the top level of a module, or use "
                "transport='pickle'."
            )
    body = fn.fn if isinstance(fn, BodyWrapper) else fn
    is_plain = (
        capture_limit is None and not args and not kwargs and not strings and type(body) is FunctionType
    )
    known = cache.look_up(body) if is_plain else None
    if known is not None and known.is_call == (strings is not None):
        return known.described
    source, qualname, place = source_text(body), qualname_of(fn), where(body)
    is_complete = not args and not kwargs and is_self_contained(body) and capture.travels(body)
    has_project = strings is not None and not is_complete
    call = _Call(body, args, kwargs, label_of(fn), capture_limit, split, plane)
    pickler, blob, buffers, is_full, clients = call.pickled(strings if has_project else None)
    size = len(blob) + sum(view.nbytes for view in buffers)
    is_split = is_full or (size >= LARGE and split is not None and split.is_possible())
    if size > WARN_BYTES and not is_split:
        check_size(body, args, kwargs, size, capture_limit)
    needs = pickler.result() if has_project else None
    warn_of_undefined(pickler.functions)
    _warn_of_left_parts(pickler, split)
    _warn_of_environment(pickler)
    described: dict[str, Any] = {
        "kind": _IN_PARTS if is_full else "pickle",
        **_stored(blob, buffers, split if is_split else None),
        "source": source,
        "qualname": qualname,
        "where": place,
        "runtime": dict(RUNTIME),
    }
    imports = (uses.imports_of(function.__code__) for function in pickler.functions)
    if modules := uses.installed(pickler.used).union(*imports):
        described["modules"] = sorted(modules)
    if pickler.blocks:
        described["sources"] = list(map(list, pickler.blocks.values()))
    if args or kwargs:
        described["bound"] = True
    if clients is not None:
        described["clients"] = clients
    if needs is not None:
        described["needs"] = needs
    if is_plain and pickler.by_name_only and not is_split and (needs is None or needs.is_lasting):
        cache.keep(body, described, pickler.functions, is_call=strings is not None)
    return described


def warn_of_undefined(functions: Sequence[FunctionType]) -> None:
    """Name the globals that some functions of a notebook or a script lack."""
    for name in capture.undefined(functions):
        place = f"{capture.line_of(name)}: {name.name!r} is not defined, so the job will fail at this line"
        warn_user(f"{place}.{nearest(name.name, name.user.__globals__)}", capture.UndefinedNameWarning)


def _warn_of_left_parts(pickler: Pickler, split: Split | None) -> None:
    """Name the parts that the pickle of a call lacks, once for each batch."""
    labels = frozenset(pickler.left_behind)
    if not labels:
        return
    from lakeshore.queues.differences import EnvironmentWarning  # a worker does not need it

    named = set() if split is None else _named_parts.setdefault(split, set())
    for label in sorted(labels - named):
        warn_user(f"{label} cannot be pickled, so the job lacks it", EnvironmentWarning)
    named |= labels


def _warn_of_environment(pickler: Pickler) -> None:
    """Say so if the pickle of a call has a copy of the environment with credentials."""
    if id(type(os.environ)) in pickler._accepted and process_objects.has_credentials():
        from lakeshore.queues.differences import EnvironmentWarning  # a worker does not need it

        warn_user(
            "the job stores a copy of `os.environ`, which may contain credentials. Write `os.environ` in the "
            "job's function to use the job's own variables, or pass only the values that it needs",
            EnvironmentWarning,
        )


def with_needs(reference: dict[str, Any], strings: frozenset[str]) -> dict[str, Any]:
    """Add the `Needs` to a reference. It stays one, for workers that refuse pickles."""
    if not strings and not is_editable(reference["module"]) and not is_users_module(reference["module"]):
        return reference
    from lakeshore.functions.project.call_pickler import needs_of_module  # a worker does not need it

    return {**reference, "needs": needs_of_module(reference["module"], strings)}


def _changes_client(reference: Mapping[str, Any]) -> bool:
    """Return whether the changes to a module may have a client's credential. Only a pickle can hide that."""
    changes = reference["needs"].fields.get("changes") if "needs" in reference else None
    return changes is not None and _is_of_notebook() and hooks.names_client(changes)


class _Pickled(NamedTuple):
    """A call's pickle. `clients` is the envelope's field of that name, if the call needs one."""

    pickler: Any
    blob: bytes
    buffers: list[memoryview]
    is_full: bool
    clients: Any = None


class _Unpicklable(CaptureError):
    """One manner of pickling has failed. Explaining that takes long, so it waits until all have failed."""

    def __init__(self, culprit: object, error: Exception, make: Callable[..., Pickler] = Pickler) -> None:
        super().__init__()
        self.culprit = culprit
        self.error = error
        self.make = make


class _Call(NamedTuple):
    """A function with the arguments that are pickled together with it. Only a job has a `plane`."""

    body: Callable[..., Any]
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    label: str
    limit: int | None
    split: Split | None
    plane: Plane | None

    def pickled(self, strings: frozenset[str] | None) -> _Pickled:
        """Pickle the call, with its project if it has `strings`. Check that it loads and is small enough."""
        arguments = (*self.args, *self.kwargs.values())
        is_of_notebook = self.plane is not None and _is_of_notebook()
        places = process_objects.places_for(arguments) if is_of_notebook else None
        try:
            with Assigned(process_objects.of_call, places):
                if strings is None:
                    return self._checked(self._dumped(Pickler))
                return self._with_project(strings)
        except _Unpicklable as failure:
            refusal = _capture_error(self.body, self.args, self.kwargs, failure)
            cause = failure.error
        raise refusal from cause

    def _with_project(self, strings: frozenset[str]) -> _Pickled:
        """Pickle the call in the first manner that works."""
        from lakeshore.functions.project.call_pickler import MANNERS, CallPickler  # as above

        kind = getattr(type(self.body), "pickler_class", CallPickler)
        may_have_clients = self.plane is not None and _is_of_notebook()
        # The reducers of cells come second, since every release loads an ordinary pickle. A copy of a module
        # has the notebook's clients, so it is still better than an import.
        attempts = itertools.product((False, True) if may_have_clients else (False,), MANNERS)
        failures: dict[bool, CaptureError] = {}
        for has_reducers, manner in sorted(attempts, key=lambda each: each[1].imports_modules):
            options: dict[str, Any] = {"strings": strings, "manner": manner}
            try:
                if has_reducers:
                    return self._with_clients(kind, options, has_reducers=True)
                pickled = self._dumped(functools.partial(kind, **options))
                if may_have_clients and self._may_have_keys(pickled.pickler):
                    return self._with_clients(kind, options, has_reducers=False)
                return self._checked(pickled)
            except CaptureError as failure:
                failures.setdefault(has_reducers, failure)
        raise failures[may_have_clients]

    def _may_have_keys(self, pickler: Pickler) -> bool:
        """Return whether a library has pickled its client itself, as Requests does with all its headers."""
        if self.split is not None and self.split in _with_keys:
            return True  # the pickler does not look into the containers that an earlier call has pickled
        classes = [rules.kind for rules in pickler._accepted.values()]
        return bool(classes) and hooks.may_have_keys(classes)

    def _with_clients(self, kind: type[Pickler], options: dict[str, Any], *, has_reducers: bool) -> _Pickled:
        """Pickle the call without the credentials of its clients."""
        sender = hooks.client_sender(self.plane, capture.captured(self.body, self.args, self.kwargs))
        copies_modules = not options["manner"].imports_modules
        make = sender.pickler(kind, has_reducers=has_reducers, copies_modules=copies_modules)
        pickled = self._dumped(functools.partial(make, **options))
        if sender.finds_keys(pickled.pickler):
            pickled = self._dumped(functools.partial(make, **options))
        if sender.has_replaced and self.split is not None:
            _with_keys.add(self.split)
        if not (has_reducers or sender.has_replaced):
            return self._checked(pickled)
        return self._checked(pickled, is_slow=True)._replace(clients=sender.hand_over())

    def _dumped(self, make: Callable[..., Pickler]) -> _Pickled:
        body, args, kwargs, label, _, split, _ = self
        file = SmallFile()
        pickler = make(file, label, splits=None if split is None else split.is_possible)
        call = functools.partial(body, *args, **kwargs) if args or kwargs else body
        try:
            pickler, blob, buffers = pickler.apart(call, file, None if split is None else split.pickles)
        except PlaneUnavailable:  # from asking the plane whether it stores content
            raise
        except Exception as error:  # a user's object may raise anything when pickled
            raise _Unpicklable(pickler.last, error, _alike(pickler)) from error
        return _Pickled(pickler, blob, buffers, file.is_full)

    def _checked(self, pickled: _Pickled, *, is_slow: bool = False) -> _Pickled:
        """Return a pickle if it loads and is within the limit."""
        pickler, blob, buffers, is_full, _ = pickled
        split = self.split
        # Loading large data or clients takes long, so a batch tries only its first call with these modules.
        trial = frozenset(pickler.used)
        if pickler.risky and not ((is_full or is_slow) and split is not None and trial in split.trials):
            try:
                try_load(blob, buffers)
            except Exception as error:  # or when unpickled
                raise _Unpicklable(None, error, _alike(pickler)) from error
            if split is not None:
                split.trials.add(trial)
        size = len(blob) + sum(view.nbytes for view in buffers)
        if self.limit is not None and size > self.limit:
            check_size(self.body, self.args, self.kwargs, size, self.limit)
        return pickled


def _alike(pickler: Pickler) -> Callable[..., Pickler]:
    """Return what creates a pickler that accepts the same objects, for the search for a culprit."""
    return pickler.fresh if hasattr(pickler, "rules") else Pickler


def _is_of_notebook() -> bool:
    """Return whether a notebook or one of its jobs submits. Only they record how clients were created."""
    return surroundings._notebook_shell() is not None or running.current() is not None


def _stored(blob: bytes, buffers: list[memoryview], split: Split | None) -> dict[str, Any]:
    """Return the envelope fields for a pickle. A large pickle becomes the first content, not `blob`."""
    fields: dict[str, Any] = {}
    if split is not None:
        recipes = [split.add_buffer(view) for view in buffers]
        if len(blob) >= LARGE:
            recipes.insert(0, split.add_pieces(Source.of(blob), blob))
            fields["results"], blob = marks_in(blob), b""
        fields["content"] = names_in(recipes)
        if not all(map(is_plain_recipe, recipes)):
            fields |= {"kind": _IN_PARTS, "recipes": recipes}
    return {"blob": blob, "hash": f"sha256:{hashlib.sha256(blob).hexdigest()}", **fields}


def capture_report(
    fn: Callable[..., Any], args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
) -> list[tuple[str, str, int]]:
    """Return the values that `fn` captures as ``(name, type, bytes)`` tuples, largest first.

    The list includes values captured by the other by-value functions and classes that `fn` uses, but not
    those functions and classes. Each size is that of the value pickled alone, or 0 if it cannot be pickled.
    """
    rows: dict[str, tuple[str, str, int]] = {}
    for name, _, value, _ in capture.captured(fn, args, kwargs or {}):
        if not (isinstance(value, ModuleType) or name in rows):
            rows[name] = name, capture.type_name(value), size_of(value)
    return sorted(rows.values(), key=lambda row: -row[2])


def check_size(
    fn: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], size: int, limit: int | None
) -> None:
    """Warn about a large function, or reject it if it exceeds `limit`. Both list the largest captures."""
    rows = [row for row in capture_report(fn, args, kwargs)[:3] if row[2] > 0]
    largest = ", ".join(f"{name!r} ({kind}, {shown_size(count)})" for name, kind, count in rows)
    names = f". The largest values: {largest}" if largest else ""
    label, takes = f"{label_of(fn)}()", f"captures {shown_size(size)} of data"
    fix = "Load the data inside the function, or write it to a file and pass the path."
    if limit is not None and size > limit:
        error = CaptureTooLarge(
            f"cannot send {label}: it {takes}, which is over the limit of {shown_size(limit)}{names}. {fix}"
        )
        error.size_bytes = size
        raise error
    warn_user(f"{label} {takes}{names}. {fix}", capture.LargeCaptureWarning)


def _capture_error(
    fn: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], failure: _Unpicklable
) -> CaptureError:
    culprit, error = failure.culprit, failure.error

    def fails(value: object) -> bool:
        file = io.BytesIO()
        pickler = failure.make(file, "")
        try:
            pickler.dump(value)
            if pickler.risky:
                try_load(file.getvalue())
        except Exception:  # noqa: BLE001 - a user's object may raise anything
            return True
        return False

    return refusal(fn, args, kwargs, culprit, error, fails)


def refusal(
    fn: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    culprit: object,
    error: Exception,
    fails: Callable[[object], bool],
) -> CaptureError:
    """Return the error for a call whose pickling has failed. `fails` tells whether a part is to blame."""
    reason = str(error) if isinstance(error, (Culprit, Unportable)) else f"{type(error).__name__}: {error}"
    names = list(capture.captured(fn, args, kwargs))
    if isinstance(error, RecursionError):  # a notebook takes half a minute to render a thousand frames
        error.__traceback__ = error.__context__ = None
    advice = str(error) if type(error).__name__ == "Obstacle" else None  # a client has its own explanation
    text = capture.explain(fn, names, culprit, reason, fails, advice)
    return CaptureError(text)


def resolve(
    fn: Mapping[str, Any],
    *,
    registry: Mapping[str, Callable[..., Any]] | None,
    allow_pickled: bool,
    runtime_policy: str,
    trusted: bool,
    allow_modules: Iterable[str] = (),
    mount: Mount | None = None,
    opener: Callable[[str], memoryview] | None = None,
) -> Callable[..., Any]:
    """Return the job function that an envelope's `fn` names or contains, if this worker may run it.

    The `registry`, keyed by ``module:qualname`` or ``qualname``, is searched first, even for by-value
    functions. The `mount` of the job's own code is searched next.

    Parameters
    ----------
    runtime_policy : {"strict", "minor", "off"}
        How closely the submitter's interpreter must match for a pickle. "strict" requires identical versions.
        "minor" requires the same minor version of Python and major version of cloudpickle. "off" skips these
        checks and the source check for references.
    trusted : bool
        Whether any importable function may be called by name. If False, only udfs and the functions in
        `allow_modules` may be called.
    opener : callable, optional
        Returns the bytes of content that the pickle needs.

    Raises
    ------
    PickleRefused, RuntimeMismatch
        If pickles are not allowed or the versions do not match. Raised before anything is unpickled.
    NotImportable, StaleSource
        See `resolve_reference`. `NotImportable` is also raised if the pickle needs a missing module.
    TransportError
        If the pickle cannot be loaded.
    """
    kind = fn.get("kind")
    if kind not in ("ref", "pickle", _IN_PARTS):
        raise TransportError(
            "the job's function was sent in a format that this worker does not support (expected 'ref' or "
            f"'pickle', got {kind!r}). Upgrade lakeshore on the worker."
        )
    body = from_registry(registry, fn) if registry and not fn.get("bound") else None
    if body is None and kind != "ref":
        body = _load(fn, opener, allow_pickled=allow_pickled, runtime_policy=runtime_policy)
    elif body is None:
        check_source = runtime_policy != "off"
        if mount is not None:
            body = resolve_mounted(fn, mount, check_source=check_source)
        if body is None:
            body = resolve_reference(
                fn, trusted=trusted, allow_modules=allow_modules, check_source=check_source
            )
    return body.fn if isinstance(body, BodyWrapper) else body


class _Loaded(NamedTuple):
    """A small pickle that has passed the checks, and its function if that `is_self_contained`."""

    key: tuple[object, ...]
    function: FunctionType | None


_SMALL = 64 * 1024
_last = _Loaded((), None)


def _copy(function: Any) -> FunctionType | None:
    """Return what unpickling a self-contained function again would give. Small jobs need this shortcut."""
    state = annotation_state(function) | generic_state(function)
    evaluator = state.get("__annotate__")
    if function.__dict__ or "__type_params__" in state or (evaluator is not None and evaluator.__closure__):
        return None
    names = dict(function.__globals__)
    copy = FunctionType(function.__code__, names, function.__name__, function.__defaults__)
    copy.__qualname__, copy.__doc__ = function.__qualname__, function.__doc__
    copy.__module__, copy.__annotations__ = function.__module__, dict(state.get("__annotations__", {}))
    if evaluator is not None:
        copy.__annotate__ = FunctionType(evaluator.__code__, names)  # type: ignore[attr-defined]
    return copy


def _load(
    fn: Mapping[str, Any],
    opener: Callable[[str], memoryview] | None,
    *,
    allow_pickled: bool,
    runtime_policy: str,
) -> Callable[..., Any]:
    global _last
    name, blob = fn.get("qualname"), fn.get("blob")
    if not allow_pickled:
        raise PickleRefused(
            f"{name!r} was sent by value, but this worker does not accept pickles from this store or "
            "control plane, because unpickling can run arbitrary code. To accept them, start the worker "
            "with --allow-pickled or use run_worker(..., allow_pickled=True)."
        )
    if "parcel" in fn:  # a worker that accepts pickles loads it with `lakeshore.calls.job`
        raise TransportError(f"{name!r} cannot run here, because the worker cannot start a process for it.")
    last = _last
    key = (blob, fn.get("hash"), fn.get("runtime"), fn.get("sources"), fn.get("content"), runtime_policy)
    is_known = last.key == key
    if is_known and last.function is not None and (copy := _copy(last.function)) is not None:
        return copy
    if not is_known:
        if runtime_policy != "off":
            check_runtime(name, fn.get("runtime"), exact=runtime_policy == "strict")
        if not isinstance(blob, bytes) or fn.get("hash") != f"sha256:{hashlib.sha256(blob).hexdigest()}":
            raise TransportError(
                f"the pickle of {name!r} is damaged: it does not match its hash. Submit the job again."
            )
    assert isinstance(blob, bytes)
    recipes = fn.get("recipes") or [[[name]] for name in fn.get("content") or ()]
    buffers = [] if opener is None else [Assembled(recipe, opener).whole() for recipe in recipes]
    is_small = not buffers and len(blob) <= _SMALL
    try:
        loaded = loads(buffers.pop(0) if buffers and not blob else blob, buffers)
    except (DispatchError, PickleRefused):  # from fetching another job's result for an argument
        raise
    except Exception as error:  # loading runs the user's code, which may raise anything
        raise load_error(fn, error) from error
    if not callable(loaded):
        raise TransportError(f"the pickle of {name!r} contains a {type(loaded).__name__}, not a function")
    if not is_known:
        sources = fn.get("sources")
        register_lines(
            [
                Block(*block)
                for block in (sources if isinstance(sources, list) else ())
                if isinstance(block, list) and list(map(type, block)) == [str, int, str]
            ]
        )
        # A function in a module must keep sharing that module's globals.
        is_reusable = is_small and is_self_contained(loaded) and "__spec__" not in loaded.__globals__
        _last = _Loaded(key if is_small else (), _copy(loaded) if is_reusable else None)
    return loaded  # type: ignore[no-any-return]


def load_error(fn: Mapping[str, Any], error: Exception) -> Exception:
    """Return the error for a call that this worker has failed to unpickle."""
    name, differences = fn.get("qualname"), _differences(fn)
    if isinstance(error, ImportError):
        return NotImportable(
            f"{name!r} needs {error.name or str(error)!r}, which this worker cannot import ({error}). "
            f"{differences or 'Install it on the worker.'}"
        )
    return TransportError(
        f"cannot load the pickle of {name!r} on this worker: {type(error).__name__}: {error}"
        f"{f'. {differences}' if differences else ''}"
    )


def _differences(fn: Mapping[str, Any]) -> str:
    """Say how this worker's packages differ from those that a function uses, or return ""."""
    packages = tuple(package for package in Requirements.of(fn).packages if package.name)
    differences = Requirements(packages=packages).unmet(current_inventory())
    return f"This worker has {listed(differences)}. {worker_advice(differences)}." if differences else ""


def check_runtime(name: object, runtime: object, *, exact: bool) -> None:
    """Raise `RuntimeMismatch` if a pickle was created by an incompatible interpreter."""
    theirs: Mapping[str, Any] = runtime if isinstance(runtime, Mapping) else {}
    # A pickle depends on Python's minor version (bytecode) and cloudpickle's major version (helper names).
    rules = (("python", "Python", 2), ("impl", "interpreter", 3), ("cloudpickle", "cloudpickle", 1))
    for key, what, parts in rules:
        their_version, our_version = (
            str(versions.get(key)).lower().split(".")[: None if exact else parts]
            for versions in (theirs, RUNTIME)
        )
        if their_version != our_version:
            raise RuntimeMismatch(
                f"{name!r} was pickled with {what} {theirs.get(key)}, but this worker runs {what} "
                f"{RUNTIME[key]} (runtime_policy={'strict' if exact else 'minor'!r}). Run a worker with "
                f"{what} {theirs.get(key)}. If it shares GPUs with other workers, start all of them with "
                "--exclusive. Alternatively, put the function in an installed module and submit it by "
                "reference, so that the worker imports it instead of unpickling it."
            )
    protocol = theirs.get("pickle_protocol")
    if isinstance(protocol, int) and protocol > pickle.HIGHEST_PROTOCOL:
        raise RuntimeMismatch(
            f"{name!r} was pickled with protocol {protocol}, but this worker supports only protocols up to "
            f"{pickle.HIGHEST_PROTOCOL}. Run a worker with the Python version that was used to submit the "
            "job."
        )
