"""Serializes a function by reference or by value at submit time, and checks and loads it on the worker.

A submit rejects what cannot be serialized, and a worker rejects what it is not allowed to run. The worker
makes its checks before it unpickles or imports anything.
"""

from __future__ import annotations

import functools
import hashlib
import io
import operator
import pickle
import platform
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import cloudpickle
from cloudpickle import cloudpickle as engine

from lakeshore.analysis.bytecode import globals_captured
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base import caching
from lakeshore.base.locks import Lock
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
from lakeshore.functions import capture, uses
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
from lakeshore.functions.plain import NeedsParcel, PlainPickler, Uses
from lakeshore.functions.project.mentions import is_self_contained
from lakeshore.functions.reference import by_reference, from_registry, resolve_mounted, resolve_reference
from lakeshore.functions.source import (
    Block,
    extra_globals,
    label_of,
    qualname_of,
    register_lines,
    source_text,
    where,
)
from lakeshore.inventory import current_inventory
from lakeshore.planes.requirements import Requirements, listed, worker_advice
from lakeshore.wire.codecs import marks_in
from lakeshore.wire.content import Split
from lakeshore.wire.large import LARGE, Source
from lakeshore.wire.pieces import Assembled, is_plain_recipe, names_in

if TYPE_CHECKING:
    from lakeshore.shipping.git_trees.mount import Mount

__all__ = ["capture_report", "describe", "resolve"]
WARN_BYTES = 1 << 20
_IN_PARTS = "pickle in parts"
"""The `kind` of a pickle whose buffers are stored in pieces."""
RUNTIME = {
    "python": platform.python_version(),
    "impl": sys.implementation.name,
    "cloudpickle": cloudpickle.__version__,
    "pickle_protocol": PROTOCOL,
    "platform": f"{sys.platform}-{platform.machine()}",
}
MOST: Final = 64
"""The maximum number of cached functions."""
MOST_BYTES: Final = 64 * 1024
"""The maximum size of a cached pickle."""
_CONSTANT: Final = ATOMS | {CodeType}
_ABSENT: Final = "absent"
_BY_NAME: Final = (FunctionType, BuiltinFunctionType, ModuleType, type)


def describe(fn: Callable[..., Any]) -> dict[str, Any]:
    """Return the `fn` field for a worker's registered function, even if a job of it would need a parcel."""
    return by_reference(fn) or by_value(fn, (), {}, Pickler, None, None)[0]


def by_value(
    fn: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    kind: type[Pickler],
    limit: int | None,
    split: Split | None,
) -> tuple[dict[str, Any], Uses]:
    """Pickle a function with some arguments. Return the envelope's `fn` field, and what the call uses.

    `split` collects the pickle's large buffers, and the pickle itself if it is large. The ``content`` entry
    of the field lists their names.

    Raises
    ------
    NeedsParcel
        If the `kind` is a `PlainPickler`, and that is not enough for the call.
    CaptureError
        If the function captures a value that cannot be pickled or unpickled, or more than `limit` bytes.
    """
    body = fn.fn if isinstance(fn, BodyWrapper) else fn
    is_plain = issubclass(kind, PlainPickler)
    may_cache = limit is None and not args and not kwargs and type(body) is FunctionType
    known = look_up(body) if may_cache else None
    if known is not None and (known.uses is not None) == is_plain:
        return known.described, known.uses or Uses()
    file = SmallFile()
    pickler = kind(file, label_of(fn), splits=None if split is None else split.is_possible)
    call = functools.partial(body, *args, **kwargs) if args or kwargs else body
    try:
        pickler, blob, buffers = pickler.apart(call, file)
    except PlaneUnavailable:  # from asking the plane whether it stores content
        raise
    except Exception as error:  # a user's object may raise anything when pickled
        if is_plain:  # a parcel can have clients, locks and modules, and otherwise it explains the error
            raise NeedsParcel from None
        raise refusal(body, args, kwargs, pickler.last, error, _fails) from error
    used = pickler.uses() if isinstance(pickler, PlainPickler) else Uses()
    # A parcel stores a long list once, whatever the other arguments are.
    if is_plain and (pickler.left_behind or (file.is_full and len(blob) >= LARGE and (args or kwargs))):
        raise NeedsParcel
    used.check()  # before the trial, which may open a client
    # Loading large data takes long, so a batch tries only its first call with these modules.
    trial = frozenset(pickler.used)
    if pickler.risky and not (file.is_full and split is not None and trial in split.trials):
        try:
            try_load(blob, buffers)
        except Exception as error:  # or when unpickled
            raise refusal(body, args, kwargs, None, error, _fails) from error
        if split is not None:
            split.trials.add(trial)
    size = len(blob) + sum(view.nbytes for view in buffers)
    is_split = file.is_full or (size >= LARGE and split is not None and split.is_possible())
    if size > (limit or size) or (size > WARN_BYTES and not is_split):
        check_size(body, args, kwargs, size, limit)
    warn_of_undefined(pickler.functions)
    described: dict[str, Any] = {
        "kind": _IN_PARTS if file.is_full else "pickle",
        **_stored(blob, buffers, split if is_split else None),
        "source": source_text(body),
        "qualname": qualname_of(fn),
        "where": where(body),
        "runtime": dict(RUNTIME),
    }
    imports = (uses.imports_of(function.__code__) for function in pickler.functions)
    if modules := uses.installed(pickler.used).union(*imports):
        described["modules"] = sorted(modules)
    if pickler.blocks:
        described["sources"] = list(map(list, pickler.blocks.values()))
    if args or kwargs:
        described["bound"] = True
    if may_cache and pickler.by_name_only and not is_split:
        keep_description(body, described, pickler.functions, used if is_plain else None)
    return described, used


def warn_of_undefined(functions: Sequence[FunctionType]) -> None:
    """Name the globals that some functions of a notebook or a script lack."""
    for name in capture.undefined(functions):
        place = f"{capture.line_of(name)}: {name.name!r} is not defined, so the job will fail at this line"
        warn_user(f"{place}.{nearest(name.name, name.user.__globals__)}", capture.UndefinedNameWarning)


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


def _fails(value: object) -> bool:
    file = io.BytesIO()
    pickler = Pickler(file, "")
    try:
        pickler.dump(value)
        if pickler.risky:
            try_load(file.getvalue())
    except Exception:  # noqa: BLE001 - a user's object may raise anything
        return True
    return False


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


# Caches the serialized form of by-value functions for as long as nothing that they capture changes. A
# function is cached only if it captures nothing but constants, and functions, classes and modules. A captured
# list, instance or locally defined class may have been mutated, so such a function is pickled every time.


class Known(NamedTuple):
    """A description, what it was made from and, for a plain call, what the function `uses`."""

    uses: Any
    described: dict[str, Any]
    functions: list[tuple[FunctionType, tuple[str, ...]]]  # with the globals that each one uses
    parts: list[Any]  # everything that they capture; the references prevent ids from being reused
    modules: int  # the size of `sys.modules`, because a pickle lists the imported submodules that it uses


_known: dict[int, Known] = {}
_lock = Lock()


def look_up(body: object) -> Known | None:
    """Return the cached description of a function, or None if there is none or the function has changed."""
    known = _known.get(id(body))
    if known is None or known.modules != len(sys.modules):
        return None
    parts = _parts(known.functions)
    same = len(parts) == len(known.parts) and all(map(operator.is_, parts, known.parts))
    return known if same else None


def keep_description(
    body: object, described: dict[str, Any], functions: Iterable[FunctionType], uses: object
) -> None:
    """Cache a description, unless the functions capture something whose changes cannot be detected."""
    if len(described["blob"]) > MOST_BYTES:
        return
    used = [(function, tuple(_globals_of(function))) for function in functions]
    parts = _parts(used)
    if not used or used[0][0] is not body or not all(map(_is_fixed, parts)):
        return
    with _lock:
        known = Known(uses, described, used, parts, len(sys.modules))
        caching.remember(_known, id(body), known, most=MOST)


def _globals_of(function: FunctionType) -> set[str]:
    return {*globals_captured(function.__code__), *extra_globals(function)}


def _parts(functions: list[tuple[FunctionType, tuple[str, ...]]]) -> list[Any]:
    """Return the code, attributes and captured values of the functions, in a fixed order."""
    parts: list[Any] = [len(engine._PICKLE_BY_VALUE_MODULES)]
    for function, names in functions:
        parts += (function, function.__code__, function.__name__, function.__qualname__, function.__module__)
        parts += (function.__doc__, *(function.__defaults__ or ()))
        for table in (function.__kwdefaults__, function.__dict__):
            if table:
                parts += table
                parts += table.values()
        for cell in function.__closure__ or ():
            try:
                parts.append(cell.cell_contents)
            except ValueError:  # an empty cell
                parts.append(_ABSENT)
        space = function.__globals__
        parts += [space.get(name, _ABSENT) for name in names]
    return parts


def _is_fixed(part: object) -> bool:
    if type(part) is tuple:
        return all(map(_is_fixed, part))
    return type(part) in _CONSTANT or isinstance(part, _BY_NAME)
