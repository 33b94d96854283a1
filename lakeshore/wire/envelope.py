"""The envelope: a job's serialized function, arguments and options. Only the worker decodes the arguments."""

from __future__ import annotations

import io
import itertools
import operator
import os
import re
import reprlib
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from msgpack import ExtType, Unpacker, unpackb

from lakeshore.base.install import install_command
from lakeshore.errors import PackError, UnpackError
from lakeshore.wire.codecs import LargeResult, Pickled, ResultOf, Stored, plain_packb
from lakeshore.wire.content import Linked, check_name, link
from lakeshore.wire.job_config import JobConfig
from lakeshore.wire.large import LARGE, Packed, oversize, take_args
from lakeshore.wire.values import decode_plain, load_small, pack
from lakeshore.wire.versions import WIRE_VERSION, is_plain_call, release_name

ACCEPTS = 4
"""The `Envelope.accepts` of lakeshore's own jobs. Workers of 0.6 need this number for a plain call."""
_START = re.compile(
    rb".\xa1v(?:\x02|(?P<release>[\x03-\x7f]|\xcc.|\xcd..)\xa7accepts.)\xa7content", re.DOTALL
)
"""The first bytes of an envelope whose version is above 1. The names of its content follow."""


class NewerFormat(UnpackError):
    """The envelope has a wire version that only a newer release of lakeshore can read."""


@dataclass(slots=True, repr=False)
class Envelope:
    """Everything that a worker needs to run one job.

    Attributes
    ----------
    id : str
        The job id.
    fn : dict
        The function, as ``{"kind": "ref", ...}`` or ``{"kind": "pickle", ...}``.
    args, kwargs : bytes
        The list of positional arguments and the dict of keyword arguments, each packed with `pack`. To avoid
        copies, large `args` are a `Packed` before they are submitted and a memory view in a worker.
    prefix : str
        The scope of the job's files. ``""`` is the root.
    key : str or None
        The idempotency key of the submit.
    cfg : dict
        The options of the job. `lakeshore.wire.job_config.JobConfig` describes the keys.
    parent : str or None
        The id of the job that submitted this job.
    v : int
        The wire version. A plain call is stored with version 1. See `lakeshore.wire.versions`.
    content : tuple of str
        The names of the content that the function and the arguments need.
    accepts : int
        It is 1 if the submitter is dreamlake-lakeshore, for which the job's values must not refer to content.
    """

    id: str
    fn: dict[str, Any]
    args: bytes
    kwargs: bytes
    prefix: str = ""
    key: str | None = None
    cfg: JobConfig = field(default_factory=JobConfig)
    parent: str | None = None
    v: int = 1
    content: tuple[str, ...] = ()
    accepts: int = 1

    def to_bytes(self, *, limit: int | None = None) -> bytes:
        """Serialize the envelope.

        Parameters
        ----------
        limit : int or None
            The maximum size in bytes, or None for no limit.

        Raises
        ------
        PackError
            If a field has the wrong type or cannot be serialized, or if the envelope exceeds `limit`.
        """
        fields = _fields_of(self)
        table = dict(zip(_TYPES, fields, strict=True))
        if type(self.args) is Linked or type(self.kwargs) is Linked:
            return replace(self, args=bytes(self.args), kwargs=bytes(self.kwargs)).to_bytes(limit=limit)
        if tuple(map(type, fields)) not in _SOUND:
            raise PackError(f"cannot pack job {self.id!r}: {_fault(table)}")
        # The other fields must precede the options, which are searched for from the end.
        if self.v > 2 and not self._is_plain():
            table = {"v": self.v, "accepts": self.accepts, "content": list(self.content), **table}
        elif self.content:
            table = {"v": 2, "content": list(self.content), "accepts": self.accepts, **table} | {"v": 2}
        elif self.accepts > 1:
            table = {"v": 1, "accepts": self.accepts, **table} | {"v": 1}
        data = _packed(table) if len(self.args) < LARGE else _packed_around(table)
        if data is None:
            pack(table, at="envelope")  # raises an error that names the path and the reason
            raise PackError(
                f"cannot pack job {self.id!r}: its function description (`fn`) and its options (`cfg`) must "
                "contain only None, bools, numbers, strings, bytes, lists and dicts"
            )
        if limit is not None and len(data) > limit:
            raise oversize(f"job {self.id!r}", len(data), limit)
        return data

    def _is_plain(self) -> bool:
        """Return whether this is a plain call that lakeshore has packed."""
        if self.accepts != ACCEPTS or self.content:
            return False
        args: Any = self.args
        packed = b"".join(args.whole()) if type(args) is Packed else args
        return is_plain_call(self.fn, self.cfg, packed, self.kwargs)

    @classmethod
    def from_bytes(cls, data: bytes, *, copy: bool = True) -> Envelope:
        """Deserialize an envelope, ignoring any fields that this version does not know.

        Parameters
        ----------
        data : bytes
            The bytes from `to_bytes`.
        copy : bool
            If False, large `args` are a view of `data` instead of a copy.

        Raises
        ------
        UnpackError
            If the bytes are damaged, are not an envelope, or have a newer wire version.
        """
        args, opener = None, data.opener if type(data) is Linked else None
        if not copy and len(data) > LARGE:
            data, args = take_args(data)
        table = decode_plain(data)
        if args is not None and type(table) is dict:
            table["args"] = args
        version = table.get("v") if type(table) is dict else None
        if type(version) is not int or version < 1:
            raise UnpackError(
                "the data is not a serialized job: expected a map with a version number of at least 1 in "
                "the field `v`"
            )
        if version > WIRE_VERSION:
            raise NewerFormat(
                f"the job was submitted by lakeshore {release_name(version)}, but this is version "
                f"{release_name(WIRE_VERSION)}. Upgrade lakeshore: {install_command(upgrade=True)}"
            )
        fields = tuple(map(table.get, _TYPES))
        if tuple(map(type, fields)) not in _SOUND:
            fields = _with_defaults(table)
        envelope = cls(*fields[1:], v=version)  # type: ignore[misc]
        if type(accepts := table.get("accepts")) is int:
            envelope.accepts = accepts
        if version > 1:
            envelope.content = _names(table.get("content", []))
        if opener is not None and args is None:
            envelope.args, envelope.kwargs = link(envelope.args, opener), link(envelope.kwargs, opener)
        return envelope

    @property
    def name(self) -> str:
        """The name of the job, or else of its function. Empty if the envelope has neither."""
        name = self.cfg.get("name") or self.fn.get("qualname")
        return name if isinstance(name, str) else ""

    @property
    def shown(self) -> tuple[bytes, bytes]:
        """The packed `args` and `kwargs` to use for display and search."""
        match self.cfg.get("shown"):
            case [bytes() as args, bytes() as kwargs]:
                return args, kwargs
        return _unlinked(self.args), _unlinked(self.kwargs)

    def masked(self, load: Callable[[bytes], Any]) -> tuple[list[Any], dict[str, Any]]:
        """Return the `shown` arguments without credentials. Raise `UnpackError` if they are damaged."""
        args, kwargs = map(load, self.shown)
        if not isinstance(args, list) or not isinstance(kwargs, dict):
            raise UnpackError("the job's arguments are damaged")
        args = list(map(_masked, self._parameters(), args))
        return args, {name: _masked(str(name), value) for name, value in kwargs.items()}

    def _parameters(self) -> Iterator[str]:
        names = [str(name) for name in self.cfg.get("params") or ()]
        return itertools.chain(names, (f"arg{n + 1}" for n in itertools.count(len(names))))

    def arguments(self) -> dict[str, Any]:
        """Return the arguments by name, for display. Unnamed ones are called ``arg1``, ``arg2`` and so on.

        Arrays and tables are omitted without being decoded, and other objects are represented by strings. If
        the arguments are damaged, the result is empty.
        """
        try:
            args, kwargs = self.masked(load_small)
            named = {**dict(zip(self._parameters(), args, strict=False)), **kwargs}
        except Exception:  # noqa: BLE001 - damaged bytes, written by another program
            return {}
        return {
            str(name): value.text if type(value) is Pickled else value
            for name, value in named.items()
            if type(value) not in (ExtType, Stored) and not (type(value) is Pickled and not value.text)
        }

    def arguments_text(self) -> str:
        """Format the arguments as in ``(0.1, rounds=40)``, or return "" if there are none.

        Arrays, tables and other objects appear as ``…`` and are not decoded, because servers call this too.
        """
        try:
            args, kwargs = self.masked(load_small)
            words = [_SHORT.repr(value) for value in args]
            words += [f"{key}={_SHORT.repr(value)}" for key, value in kwargs.items()]
        except Exception:  # noqa: BLE001 - damaged bytes, written by another program
            return "(\u2026)"
        return f"({', '.join(words)})" if words else ""

    def __repr__(self) -> str:
        label = self.fn.get("qualname") if type(self.fn) is dict else None
        kind = self.fn.get("kind") if type(self.fn) is dict else None
        sizes = f"{len(self.args)} B args, {len(self.kwargs)} B kwargs"
        key = "" if self.key is None else f", key={self.key!r}"
        return f"<Envelope {self.id} {kind} {label}, {sizes}{key}>"


def _masked(name: str, value: Any) -> Any:
    from lakeshore.base import credentials  # a worker does not need its patterns

    if type(value) is Pickled:
        return Pickled(value.type, credentials.masked_text(value.text), b"")
    is_plain = type(value) in (str, bytes, list, tuple, set, frozenset, dict)
    return credentials.masked(name, value) if is_plain else value


def _unlinked(data: bytes) -> bytes:
    return bytes(data) if type(data) is Linked else data


def _names(names: object) -> tuple[str, ...]:
    try:
        return tuple(map(check_name, names if type(names) is list else [None]))
    except ValueError as error:
        raise UnpackError(f"the job's stored data is damaged: {error}") from None


def version_in(data: bytes) -> int:
    """Return the version of an envelope, given at least its first 32 bytes. That of a plain payload is 1."""
    start = _START.match(data)
    if start is None:
        return 1
    return 2 if start["release"] is None else int(unpackb(start["release"]))


def content_in(data: bytes) -> tuple[str, ...]:
    """Return the names of the content that an envelope needs, without parsing the rest of the envelope."""
    start = _START.match(data)
    if start is None:
        return ()
    reader = Unpacker(io.BytesIO(data), max_array_len=len(data))
    try:
        reader.read_bytes(start.end())
        return _names(reader.unpack())
    except Exception:  # noqa: BLE001 - a plain payload may have the same prefix
        return ()


class _Short(reprlib.Repr):
    def repr_ExtType(self, value: object, level: int) -> str:
        return "\u2026"

    repr_Stored = repr_ExtType

    def repr_ResultOf(self, value: ResultOf, level: int) -> str:
        return f"result_of({value.id})"

    def repr_Pickled(self, value: Pickled | LargeResult, level: int) -> str:
        return value.text[: self.maxother] or "\u2026"

    repr_LargeResult = repr_Pickled


_SHORT = _Short()


def short_text(value: object) -> str:
    """Return a string unchanged and anything else as a short repr, with ``…`` for undecoded objects."""
    return value if type(value) is str else _SHORT.repr(value)


_TYPES: dict[str, tuple[type, ...]] = {
    "v": (int,),
    "id": (str,),
    "fn": (dict,),
    "args": (bytes, Packed, memoryview),
    "kwargs": (bytes,),
    "prefix": (str,),
    "key": (str, type(None)),
    "cfg": (dict,),
    "parent": (str, type(None)),
}
"""The types of the fields. After the version, they are in the order of `Envelope`."""
_SOUND = frozenset(itertools.product(*_TYPES.values()))
"""Every valid combination of field types."""
_fields_of = operator.attrgetter(*_TYPES)


def _packed_around(table: dict[str, Any]) -> bytes | None:
    """Pack an envelope around large arguments, which msgpack would copy more than once."""
    token, args = os.urandom(16), table["args"]
    data = _packed({**table, "args": token})
    if data is None:
        return None
    start, _, end = data.partition(b"\xc4\x10" + token)
    buffers = args.whole() if type(args) is Packed else [args]
    size = sum(memoryview(buffer).nbytes for buffer in buffers)
    return b"".join((start, struct.pack(">BI", 0xC6, size), *buffers, end))


def _packed(table: dict[str, Any]) -> bytes | None:
    try:
        return plain_packb(table)
    except Exception:  # noqa: BLE001 - `pack` then finds the reason, outside this handler
        return None


def _with_defaults(table: dict[str, Any]) -> tuple[Any, ...]:
    """Return the fields of a stored envelope that omits optional ones, or raise `UnpackError`."""
    fields = {name: table[name] for name in _TYPES if table.get(name) is not None}
    fields = {"prefix": "", "key": None, "cfg": {}, "parent": None, **fields}
    if fault := _fault(fields):
        raise UnpackError(f"the job's stored data is damaged: {fault}")
    return tuple(map(fields.get, _TYPES))


def _fault(table: dict[str, Any]) -> str | None:
    """Describe the first field that is missing or has the wrong type, or return None."""
    for name, kinds in _TYPES.items():
        if name not in table:
            return f"{name!r} is missing"
        if type(table[name]) not in kinds:
            expected = " or ".join("None" if kind is type(None) else kind.__name__ for kind in kinds)
            return f"expected {expected} for {name!r}, got {type(table[name]).__name__}"
    return None


def stored_envelope(data: bytes | None) -> Envelope | None:
    """Decode a stored job without copying its arguments. A plain payload and a missing job give None."""
    try:
        return Envelope.from_bytes(data or b"", copy=False)
    except UnpackError:
        return None
