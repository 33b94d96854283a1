"""Encoders and decoders for the standard library's types.

Decoders receive untrusted bytes. A decoder may raise any exception, which `unpack` converts to an
UnpackError, but it must not hang or allocate memory out of proportion to the size of its input.

====  ==================  =====================================================================
code  type                body
====  ==================  =====================================================================
5     tuple               packed list
6     int beyond 64 bit   ASCII decimal, at most 100,000 digits
7     datetime            ISO 8601, offset unless naive; then ``[Europe/Paris]`` for a ZoneInfo,
                          ``[fold=1]`` if fold is set, ``[name=CET]`` for a named timezone
8     date                ISO 8601
9     time                as 7
10    timedelta           packed [days, seconds, microseconds], normalised as Python does
11    Decimal             ASCII text, as ``str(value)``
12    UUID                16 bytes, big-endian
13    complex             real and imaginary part, IEEE double, big-endian
14    Fraction            packed [numerator, denominator], each an int or, beyond 64 bit, ASCII decimal
15    set                 packed list
16    frozenset           packed list
18    PurePath            UTF-8 POSIX text; a Windows path has a NUL before it, and a Path ``/.`` after it
22    range               packed [start, stop, step], ints as in 14
23    slice               packed [start, stop, step]
24    bytearray           the bytes
25    re.Pattern          packed [pattern, flags], at most 64 KiB of pattern
26    Pickled             packed [type, text, numbers (optional), pickle]; decoding does not load it
27    LargeResult         packed [journal, type, text, sizes, numbers (optional)]; the journal has the bytes
27    Stored              packed [8 marker bytes, code, head, names, type, text, numbers]; see `content`.
                          Shares code 27 so that older readers reject it rather than return an unknown ext
28    ResultOf            8 marker bytes, the length of the id, the id in ASCII
====  ==================  =====================================================================

Codes 5, 15, 16 and 23 can contain any wire value, so the `values` module packs and unpacks them.
"""

from __future__ import annotations

import datetime as dt
import re
import struct
import uuid
import warnings
import zoneinfo
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from decimal import Decimal
from fractions import Fraction
from functools import partial
from pathlib import Path, PosixPath, PurePath, PurePosixPath, PureWindowsPath, WindowsPath
from types import MappingProxyType
from typing import Any

from msgpack import Packer, unpackb

from lakeshore.base import hooks
from lakeshore.base.install import install_command
from lakeshore.errors import UnpackError
from lakeshore.wire import paths
from lakeshore.wire.id_completion import complete_id
from lakeshore.wire.large import Fields, Parts, split_raw, with_raw

MAX_DIGITS = 100_000
MAX_PATTERN = 64 * 1024
MAX_FIELDS = 1024
_MAX_BITS = int(MAX_DIGITS / 0.30103)

_INT = re.compile(rb"-?[1-9][0-9]*|0")
_DECIMAL = re.compile(rb"-?(?:[0-9]+(?:\.[0-9]+)?(?:E[+-]?[0-9]{1,19})?|Infinity|s?NaN[0-9]*)")
_TAGS = re.compile(
    r"(?:\[(?P<zone>[A-Za-z0-9_+\-/]{1,64})\])?(?P<fold>\[fold=1\])?(?:\[name=(?P<name>.*)\])?", re.DOTALL
)
_FLAGS = int(re.ASCII | re.IGNORECASE | re.LOCALE | re.MULTILINE | re.DOTALL | re.VERBOSE | re.UNICODE)

# Start with a small buffer that grows as needed. msgpack's default of 256 KiB costs a system call each time.
new_packer: Callable[..., Packer] = partial(Packer, strict_types=True, buf_size=1024)


def plain_packb(value: Any) -> bytes:
    """Pack a value that consists only of msgpack's native types."""
    data: bytes = new_packer().pack(value)
    return data


class Refused(Exception):
    """A value cannot be serialized exactly. The message gives the reason and what to send instead."""


class NoCodec(Refused):
    """The type of a value has no codec."""


def fields(body: bytes | memoryview | Fields, count: int, what: str, *, optional: int = 0) -> list[Any]:
    """Unpack a body that is a list of plain values, or raise `ValueError`.

    The list must have `count` items, plus up to `optional` more. If `body` is a `memoryview`, the last item
    may be a view of its raw bytes.
    """
    items = split_raw(body) if type(body) is memoryview else list(body) if type(body) is Fields else None
    items = items or unpackb(body, max_array_len=MAX_FIELDS, max_map_len=0, max_ext_len=0)
    if type(items) is not list or not count <= len(items) <= count + optional:
        raise ValueError(f"expected a list of {count} fields for {what}")
    return items


def _encode_int(value: int) -> bytes:
    if value.bit_length() > _MAX_BITS:
        raise Refused(
            f"this int is too large ({value.bit_length()} bits): the limit is {MAX_DIGITS} digits; "
            "use value.to_bytes(n, 'big', signed=True) instead"
        )
    return str(Decimal(value)).encode()  # str(int) rejects more than 4300 digits


def _decode_int(body: bytes) -> int:
    if len(body) > MAX_DIGITS + 1 or _INT.fullmatch(body) is None:
        raise ValueError(f"expected an int of at most {MAX_DIGITS} decimal digits")
    return int(Decimal(body.decode()))  # int(str) rejects more than 4300 digits


def _tags(value: dt.datetime | dt.time) -> str:
    text = ""
    zone = value.tzinfo
    name = None
    if type(zone) is zoneinfo.ZoneInfo:
        if zone.key is None or _TAGS.fullmatch(f"[{zone.key}]") is None:
            raise Refused(
                "its time zone is a ZoneInfo that was not created from a time zone name; use "
                "zoneinfo.ZoneInfo('Area/City') instead"
            )
        text = f"[{zone.key}]"
    elif type(zone) is dt.timezone:
        name = zone.tzname(None)
        if name == dt.timezone(zone.utcoffset(None)).tzname(None):
            name = None
    elif zone is not None:
        raise Refused(
            f"its tzinfo is a {type(zone).__module__}.{type(zone).__qualname__}, which is not supported; "
            "use zoneinfo.ZoneInfo or datetime.timezone"
        )
    if value.fold:
        text += "[fold=1]"
    return text if name is None else f"{text}[name={name}]"


def _encode_datetime(value: dt.datetime | dt.time) -> bytes:
    tags = _tags(value)  # before isoformat, which calls the methods of any tzinfo
    return (value.isoformat() + tags).encode()


def _split_tags(body: bytes) -> tuple[str, zoneinfo.ZoneInfo | None, bool, str | None]:
    text, bracket, rest = body.decode().partition("[")
    tags = _TAGS.fullmatch(bracket + rest)
    if tags is None:
        raise ValueError(
            "expected a time in ISO 8601 format, optionally followed by tags in brackets, such as "
            "[Europe/Paris]"
        )
    zone = tags["zone"] and zoneinfo.ZoneInfo(tags["zone"])
    return text, zone or None, tags["fold"] is not None, tags["name"]


def _decode_datetime(body: bytes) -> dt.datetime:
    text, zone, fold, name = _split_tags(body)
    value = dt.datetime.fromisoformat(text).replace(fold=int(fold))
    if name is not None:
        return value.replace(tzinfo=_named(value.utcoffset(), name))
    if zone is None:
        return value
    local = value.replace(tzinfo=zone)
    if value.tzinfo is None or local.utcoffset() == value.utcoffset():
        return local
    return value.astimezone(zone)  # this machine has different rules for the zone, so preserve the instant


def _decode_time(body: bytes) -> dt.time:
    text, zone, fold, name = _split_tags(body)
    value = dt.time.fromisoformat(text).replace(fold=int(fold))
    if name is not None:
        return value.replace(tzinfo=_named(value.utcoffset(), name))
    return value if zone is None else value.replace(tzinfo=zone)


def _named(offset: dt.timedelta | None, name: str) -> dt.timezone:
    if offset is None:
        raise ValueError("a stored time has a time zone name but no UTC offset; expected both")
    return dt.timezone(offset, name)


def _decode_decimal(body: bytes) -> Decimal:
    if _DECIMAL.fullmatch(body) is None:
        raise ValueError("invalid decimal number")
    value = Decimal(body.decode())
    if str(value).encode() != body:
        raise ValueError("the decimal number is outside the range that this machine supports")
    return value


def _encode_path(value: PurePath) -> bytes:
    text = value.as_posix()
    if "\0" in text:
        raise Refused("a Path with a NUL character cannot be serialized; remove the character")
    if isinstance(value, Path):  # no normalized path has this suffix, and older readers drop it
        text += "." if text.endswith("/") or text == value.drive else "/."
    try:
        body = text.encode()
    except UnicodeEncodeError:
        raise Refused("the path is not valid UTF-8; use os.fsencode(path) instead") from None
    return b"\0" + body if isinstance(value, PureWindowsPath) else body


def _decode_path(body: bytes) -> PurePath:
    windows, text = body[:1] == b"\0", body.removeprefix(b"\0").decode()
    if "\0" in text:
        raise ValueError("a path cannot contain a NUL character")
    path = PureWindowsPath(text) if windows else PurePosixPath(text)
    is_concrete = text.endswith(("/.", ":.") if windows else "/.")
    return paths.native(path, must_convert=paths.are_arguments.get()) if is_concrete else path


def _encode_pattern(value: re.Pattern[Any]) -> bytes:
    if value.flags & ~_FLAGS:
        raise Refused(
            f"the flags {re.RegexFlag(value.flags)!r} of this regular expression are not supported; compile "
            "it without re.DEBUG"
        )
    if len(value.pattern) > MAX_PATTERN:
        raise Refused(
            f"a compiled regular expression can have at most {MAX_PATTERN} characters, and this one has "
            f"{len(value.pattern)}; use its source text, value.pattern, instead"
        )
    return plain_packb([value.pattern, value.flags])


def _decode_pattern(body: bytes) -> re.Pattern[Any]:
    pattern, flags = fields(body, 2, "a pattern")
    if type(pattern) not in (str, bytes) or type(flags) is not int or flags & ~_FLAGS:
        raise ValueError(
            "a stored regular expression is malformed: expected a str or bytes pattern and supported flags"
        )
    if len(pattern) > MAX_PATTERN:
        raise ValueError(f"the regular expression exceeds the maximum of {MAX_PATTERN} characters")
    with warnings.catch_warnings(action="ignore"):  # the sender saw them when it compiled the pattern
        return re.compile(pattern, flags)


def _encode_ints(*values: int) -> bytes:
    """Return a packed list of ints. Ints that need more than 64 bits are stored as ASCII decimals."""
    return plain_packb([value if -(2**63) <= value < 2**64 else _encode_int(value) for value in values])


def _decode_ints(body: bytes, count: int, what: str) -> Iterator[int]:
    for item in fields(body, count, what):
        if type(item) is int:
            yield item
        elif type(item) is bytes:
            yield _decode_int(item)
        else:
            raise ValueError(f"expected ints for {what}, got {type(item).__name__}")


@dataclass(frozen=True, slots=True, repr=False)
class Pickled:
    """A pickled value that has not been loaded yet.

    Values that the wire format does not support are stored as pickles. You receive this object instead of the
    value if loading it automatically would be unsafe. Call `load` to get the value.

    Attributes
    ----------
    type : str
        The qualified name of the value's class.
    text : str
        The value's `repr`, truncated.
    data : bytes
        The pickle.
    numbers : dict of str to float
        If the value is a dict, its numeric items, so that they can be displayed without loading it.
    buffers : tuple of memoryview
        The pickle's large out-of-band buffers (protocol 5), such as the weights of a model.
    """

    type: str
    text: str
    data: bytes
    numbers: dict[str, float] = field(default_factory=dict, hash=False)
    buffers: tuple[memoryview, ...] = field(default=(), hash=False)

    def joined(self) -> Pickled:
        """Return an equivalent `Pickled` whose `data` includes the out-of-band `buffers`."""
        if not self.buffers:
            return self
        import pickle  # few values need it

        buffers = [pickle.PickleBuffer(view) for view in self.buffers]
        data = pickle.dumps(LoadsAs(load_pickle, (self.data, buffers)), 5)
        return Pickled(self.type, self.text, data, self.numbers)

    def load(self, *, copy: bool = True) -> Any:
        """Unpickle and return the value.

        Unpickling can run arbitrary code, so call this only if you trust whoever ran the job.

        Parameters
        ----------
        copy : bool
            If False, the value may use the memory of `buffers` directly. Do this only if you load it once.

        Raises
        ------
        UnpackError
            If the value cannot be loaded, for example because the package of its class is not installed.
        """
        try:
            return load_pickle(self.data, [bytearray(view) if copy else view for view in self.buffers])
        except Exception as error:
            advice = (
                "Install the packages that this value needs, with the same versions as on the worker. "
                "`lakeshore doctor` lists the versions that differ."
            )
            if isinstance(error, (ImportError, AttributeError)) and re.search(r"'lakeshore[.']", str(error)):
                advice = f"A newer lakeshore has stored it, so upgrade: {install_command(upgrade=True)}"
            raise UnpackError(
                f"cannot load the pickled {self.type} ({type(error).__name__}: {error}). {advice}"
            ) from error

    def __repr__(self) -> str:
        size = len(self.data) + sum(view.nbytes for view in self.buffers)
        return f"<Pickled {self.type}, {size:,} bytes: {self.text}. Calling .load() runs its code>"


def load_pickle(data: bytes, buffers: list[Any]) -> Any:
    """Load a pickle with its buffers. Stored pickles refer to this function by name."""
    return hooks.load_pickled(data, buffers)


@dataclass(slots=True, eq=False)
class LoadsAs:
    """An object whose pickle loads as the result of a call."""

    function: Callable[..., Any]
    arguments: tuple[Any, ...]

    def __reduce__(self) -> tuple[Any, ...]:
        return self.function, self.arguments


def _encode_pickled(value: Pickled) -> Any:
    return with_raw(plain_packb([value.type, value.text, plain_packb(value.numbers)]), value.joined().data)


def _decode_pickled(body: bytes | memoryview) -> Pickled:
    kind, text, *packed, data = fields(body, 3, "a pickled value", optional=1)
    if type(kind) is not str or type(text) is not str or not isinstance(data, (bytes, memoryview)):
        raise ValueError("a pickled value is malformed: expected the fields [type name, repr, pickle bytes]")
    return Pickled(kind, text, bytes(data), _decode_numbers(packed))


def _decode_numbers(optional: list[object]) -> dict[str, float]:
    if not optional:
        return {}
    [packed] = optional
    numbers = unpackb(packed, max_array_len=0, max_ext_len=0) if type(packed) is bytes else None
    if type(numbers) is not dict or not all(type(item) in (int, float) for item in numbers.values()):
        raise ValueError("the summary of a stored value is malformed: expected a dict of numbers")
    return numbers


@dataclass(frozen=True, slots=True, repr=False)
class LargeResult:
    """A placeholder for a large result whose bytes are stored in the frames of a journal.

    Attributes
    ----------
    journal : str
        The name of the journal. Each of its frames holds one piece of the bytes.
    type, text, numbers
        As in `Pickled`.
    sizes : list of [token, code, size]
        The size of the packed value, followed by the size of each large leaf that it refers to by token.
    """

    journal: str
    type: str
    text: str
    sizes: list[list[Any]]
    numbers: dict[str, float] = field(default_factory=dict, hash=False)

    @property
    def size(self) -> int:
        """The total size of the value in bytes."""
        return sum(size for _, _, size in self.sizes)

    def __repr__(self) -> str:
        return f"<{self.type}, {self.size:,} bytes: {self.text}>"


CONTENT_MARK = b"\xf5\x9c\xc1\x8f\xf4\x86\xb3\xfe"


@dataclass(frozen=True, slots=True, repr=False)
class Stored:
    """A placeholder for a large part of a value whose bytes are in the plane's content store.

    Attributes
    ----------
    code : int
        The ext code of the part, or one of the codes in `lakeshore.wire.content`.
    head : bytes
        The metadata needed to decode the content, such as the dtype and shape of an array.
    names : list of str
        The names of the content.
    type, text, numbers
        As in `Pickled`.
    """

    code: int
    head: bytes
    names: list[str] = field(hash=False)
    type: str
    text: str
    numbers: dict[str, float] = field(default_factory=dict, hash=False)

    def __repr__(self) -> str:
        return self.text


def _encode_stored(value: Stored) -> bytes:
    shown = value.type, value.text, plain_packb(value.numbers)
    return plain_packb([CONTENT_MARK, value.code, value.head, value.names, *shown])


def _stored_of(items: list[Any]) -> Stored:
    if list(map(type, items)) != [bytes, int, bytes, list, str, str, bytes] or not items[3]:
        raise ValueError(
            "a reference to stored content is malformed: expected the fields [type code, header, content "
            "names, type name, repr, dict of numbers]"
        )
    _, code, head, names, kind, text, numbers = items
    return Stored(code, head, names, kind, text, _decode_numbers([numbers]))


@dataclass(frozen=True, slots=True)
class Buffer:
    """Bytes that unpack as a bytearray, or as a writable view if they were stored as content."""

    view: memoryview


def _decode_large_result(body: bytes) -> LargeResult | Stored:
    items = unpackb(body, max_ext_len=0, max_map_len=0)
    if items[0] == CONTENT_MARK:
        return _stored_of(items)
    journal, kind, text, sizes, *packed = items
    if not all(type(part) is str for part in (journal, kind, text)):
        raise ValueError(
            "a reference to a large result is malformed: its first three fields (journal name, type name, "
            "repr) must be strings"
        )
    for token, code, size in sizes:
        if type(token) is not bytes or type(code) is not int or type(size) is not int or size < 0:
            raise ValueError(
                "a reference to a large result is malformed: expected the fields [token, type code, size] "
                "for each part of the result"
            )
    return LargeResult(journal, kind, text, sizes, _decode_numbers(packed))


def _encode_large_result(value: LargeResult) -> bytes:
    return plain_packb([value.journal, value.type, value.text, value.sizes, plain_packb(value.numbers)])


_RESULT_MARK = b"\xf5\x9d\xc1\x8e\xf4\x85\xb2\xff"
"""Invalid in UTF-8, so that `results_in` can search packed and pickled arguments for each `ResultOf`."""
_ID = re.compile(b"[A-Za-z0-9_-]{1,128}")
fetch_result: ContextVar[Callable[[str], Any] | None] = ContextVar("lakeshore_fetch_result", default=None)
"""The function that fetches another job's result. It is set while a worker decodes a job's arguments."""
given_results: ContextVar[Mapping[str, Callable[[], Any]]] = ContextVar(
    "lakeshore_given_results", default=MappingProxyType({})
)
"""In the job of a whole cell, what `result_of` calls for each job that the cell has waited for."""


@dataclass(frozen=True, slots=True)
class ResultOf:
    """A placeholder for a job's result in the arguments of a dependent job. Create one with `result_of`.

    Attributes
    ----------
    id : str
        The id of the job whose result is needed.
    latest : callable, optional
        Returns the id to pack instead of `id`. A resubmitted call uses this to refer to its latest job.
    """

    id: str
    latest: Callable[[], str] | None = field(default=None, compare=False, repr=False)

    def _body(self) -> bytes:
        id = complete_id.get()(self.id) if self.latest is None else self.latest()
        return _RESULT_MARK + bytes([len(id)]) + id.encode("ascii")

    def __reduce__(self) -> tuple[Any, ...]:
        return _decode_result_of, (self._body(),)


def _decode_result_of(body: bytes) -> Any:
    ids = results_in(body)
    if len(ids) != 1:
        raise ValueError(
            "a reference to another job's result (ResultOf) is malformed: expected it to contain exactly "
            "one job id"
        )
    fetch = fetch_result.get()
    return ResultOf(ids[0]) if fetch is None else fetch(ids[0])


def results_in(data: bytes) -> list[str]:
    """Return the job ids of all `ResultOf` placeholders in the bytes of an envelope."""
    ids = []
    at = data.find(_RESULT_MARK)
    while at >= 0:
        start = at + len(_RESULT_MARK) + 1
        if start <= len(data) and _ID.fullmatch(id := data[start : start + data[start - 1]]):
            ids.append(id.decode("ascii"))
        at = data.find(_RESULT_MARK, start)
    return list(dict.fromkeys(ids))


def marks_in(data: bytes) -> bytes:
    """Return a short byte string in which `results_in` finds the same ids as in `data`."""
    return b"".join(ResultOf(id)._body() for id in results_in(data))


_CODECS: tuple[tuple[int, tuple[type, ...], Callable[[Any], bytes | Parts], Callable[[Any], Any]], ...] = (
    (6, (int,), _encode_int, _decode_int),
    (7, (dt.datetime,), _encode_datetime, _decode_datetime),
    (8, (dt.date,), lambda value: value.isoformat().encode(),
     lambda body: dt.date.fromisoformat(body.decode())),
    (9, (dt.time,), _encode_datetime, _decode_time),
    (10, (dt.timedelta,), lambda delta: plain_packb([delta.days, delta.seconds, delta.microseconds]),
     lambda body: dt.timedelta(*_decode_ints(body, 3, "a timedelta"))),
    (11, (Decimal,), lambda value: str(value).encode(), _decode_decimal),
    (12, (uuid.UUID,), lambda value: value.bytes, lambda body: uuid.UUID(bytes=body)),
    (13, (complex,), lambda value: struct.pack(">dd", value.real, value.imag),
     lambda body: complex(*struct.unpack(">dd", body))),
    (14, (Fraction,), lambda value: _encode_ints(value.numerator, value.denominator),
     lambda body: Fraction(*_decode_ints(body, 2, "a Fraction"))),
    (18, (PurePosixPath, PureWindowsPath, PosixPath, WindowsPath), _encode_path, _decode_path),
    (22, (range,), lambda value: _encode_ints(value.start, value.stop, value.step),
     lambda body: range(*_decode_ints(body, 3, "a range"))),
    (24, (bytearray,), bytes, bytearray),
    (25, (re.Pattern,), _encode_pattern, _decode_pattern),
    (26, (Pickled,), _encode_pickled, _decode_pickled),
    (27, (LargeResult,), _encode_large_result, _decode_large_result),
    (28, (ResultOf,), ResultOf._body, _decode_result_of),
)  # fmt: skip
ENCODERS = {kind: (code, encode) for code, kinds, encode, _ in _CODECS for kind in kinds}
ENCODERS |= {Stored: (27, _encode_stored), Buffer: (24, lambda value: bytes(value.view))}
DECODERS = {code: decode for code, _, _, decode in _CODECS}
