"""Frames, the entries of a journal: `[kind, seq, body, meta]`. A large value is split into chunks."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Any, Literal

import msgpack

from lakeshore.base import panics
from lakeshore.errors import PackError, UnpackError
from lakeshore.wire.codecs import plain_packb
from lakeshore.wire.content import Opener, Split
from lakeshore.wire.large import cut
from lakeshore.wire.values import MAX_DEPTH, decode, load_small, pack, pack_apart, unpack

CHUNK_SIZE = 1024 * 1024
SCALAR_BYTES = 64
"""The maximum size of a packed array or tensor that may be a single number."""


class FrameKind(enum.IntEnum):
    """The kind of a frame. END and ERROR are terminal."""

    VALUE = 0
    CHUNK = 1
    BEGIN = 2
    END = 3
    ERROR = 4


@dataclass(frozen=True, slots=True, repr=False)
class Frame:
    """One entry of a journal.

    Attributes
    ----------
    kind : FrameKind
        The kind of frame.
    seq : int
        The sequence number that the producer assigned. The number that the plane stores takes precedence.
    body : object
        The value of a VALUE frame, or the bytes of a CHUNK frame.
    meta : dict or None
        Metadata. BEGIN has the key ``total`` or ``attempt``, END has ``state``, and ERROR has ``type``,
        ``message`` and ``traceback``.
    """

    kind: FrameKind
    seq: int
    body: Any = None
    meta: dict[str, Any] | None = None

    def to_bytes(self) -> bytes:
        """Serialize the frame. Raises `PackError` if a field is invalid or cannot be serialized."""
        if type(self.seq) is not int or not 0 <= self.seq < 2**63:
            raise PackError(
                f"cannot pack the journal frame: `seq` must be an int from 0 to 2**63-1, got {self.seq!r}"
            )
        if self.meta is not None and type(self.meta) is not dict:
            raise PackError(
                "cannot pack the journal frame: `meta` must be a dict or None, got "
                f"{type(self.meta).__name__}"
            )
        return _frame(FrameKind(self.kind), self.seq, pack(self.body, at="body"), pack(self.meta, at="meta"))

    @classmethod
    def from_bytes(cls, data: bytes, opener: Opener | None = None) -> Frame:
        """Deserialize one frame. `opener` has the same meaning as in `unpack`.

        Raises
        ------
        UnpackError
            If the bytes are damaged or are not a frame.
        """
        parts = decode(data, MAX_DEPTH + 1, opener=opener)
        if type(parts) is not list or len(parts) != 4:
            raise UnpackError("the data is not a journal frame: expected a list [kind, seq, body, meta]")
        kind, seq, body, meta = parts
        if type(kind) is not int or kind not in _KINDS:
            raise UnpackError(
                f"damaged journal frame: `kind` must be an int from 0 to 4, got {_short(kind)}. If a newer "
                "version of lakeshore wrote the frame, upgrade lakeshore."
            )
        if type(seq) is not int or not 0 <= seq < 2**63:
            raise UnpackError(
                f"damaged journal frame: `seq` must be an int from 0 to 2**63-1, got {_short(seq)}"
            )
        if meta is not None and type(meta) is not dict:
            raise UnpackError(
                f"damaged journal frame: `meta` must be a dict or None, got {type(meta).__name__}"
            )
        return cls(_KINDS[kind], seq, body, meta)

    def __repr__(self) -> str:
        meta = "" if self.meta is None else f", meta={_short(self.meta)}"
        return f"Frame({self.kind.name}, {self.seq}, {_short(self.body)}{meta})"


_REPR = panics.Repr()  # truncates, and catches exceptions from `__repr__`
_REPR.maxstring = _REPR.maxother = 120
_KINDS = {int(kind): kind for kind in FrameKind}


def _short(value: object) -> str:
    if isinstance(value, (bytes, bytearray)) and len(value) > 40:
        return f"<{len(value)} bytes>"
    return _REPR.repr(value)


def _frame(kind: int, seq: int, body: bytes = b"\xc0", meta: bytes = b"\xc0") -> bytes:
    return b"".join((b"\x94", bytes((kind,)), plain_packb(seq), body, meta))  # xc0 is None


def value_frames(
    value: Any, seq: int = 0, *, limit: int | None = None, split: Split | None = None
) -> list[bytes]:
    """Serialize a value as one VALUE frame, or as a BEGIN frame and CHUNK frames if it exceeds `CHUNK_SIZE`.

    Parameters
    ----------
    value : object
        Any value that `pack` supports.
    seq : int
        The sequence number of the first frame. The other frames are numbered consecutively.
    limit : int or None
        The maximum size of the packed value in bytes, or None for no limit.
    split : Split, optional
        Collects the large parts as content, so that one frame is enough.

    Raises
    ------
    PackError
        If the value cannot be serialized or exceeds `limit`.
    """
    packed = pack_apart(value, limit=limit, split=split)
    buffers = packed.whole()
    if len(packed) <= CHUNK_SIZE:
        return [_frame(FrameKind.VALUE, seq, b"".join(buffers))]
    total = sum(memoryview(buffer).nbytes for buffer in buffers)
    frames = [_frame(FrameKind.BEGIN, seq, meta=plain_packb({"total": total}))]
    for chunk in cut(buffers, CHUNK_SIZE):
        seq += 1
        frames.append(_frame(FrameKind.CHUNK, seq, plain_packb(chunk)))
    return frames


def plain_frame(value: Any) -> bytes:
    """Return a VALUE frame for lists, strings, numbers and bytes, skipping the checks of `value_frames`."""
    return _frame(FrameKind.VALUE, 0, plain_packb(value))


def attempt_frame(seq: int, attempt: int, **more: bool) -> bytes:
    """Return the BEGIN frame that starts a new attempt in a journal with frames from an earlier attempt."""
    return _frame(FrameKind.BEGIN, seq, meta=plain_packb({"attempt": attempt, **more}))


def mark_frame(first: int, last: int, **more: int) -> bytes:
    """Return the final frame of a checkpoint, with the first and last seq of the job's values so far."""
    return _frame(FrameKind.BEGIN, 0, meta=plain_packb({"first": first, "last": last, **more}))


def end_frame(seq: int) -> bytes:
    """Return the END frame for a stream that succeeded."""
    return _frame(FrameKind.END, seq, meta=plain_packb({"state": "succeeded"}))


def error_frame(seq: int, *, type: str, message: str, traceback: str | None = None) -> bytes:
    """Return the ERROR frame for a failed stream, with the exception's class name, message and traceback."""
    texts = {"type": type, "message": message, "traceback": traceback}
    valid = {name: text and text.encode("utf-8", "replace").decode() for name, text in texts.items()}
    return _frame(FrameKind.ERROR, seq, meta=plain_packb(valid))


def reseq(data: bytes, seq: int) -> bytes:
    """Return a frame's bytes with a different sequence number, without decoding its body.

    Raises
    ------
    UnpackError
        If the bytes are not a frame.
    """
    head = msgpack.Unpacker(max_buffer_size=32)
    head.feed(data[:24])
    try:
        if head.read_array_header() == 4:
            kind = head.unpack()
            head.skip()
            if type(kind) is int and kind in _KINDS:
                return _frame(kind, seq, data[head.tell() :], b"")
    except (ValueError, msgpack.exceptions.UnpackException):
        pass
    raise UnpackError("the data is not a journal frame: expected a list [kind, seq, body, meta]")


@dataclass(frozen=True, slots=True)
class Event:
    """An event in a journal, assembled from one or more frames.

    Attributes
    ----------
    kind : {"value", "attempt", "end", "error"}
        A complete value, the start of a new attempt, the successful end of the stream, or its failure.
    value : object
        The value. An "end" event may also have one.
    meta : dict or None
        The frame's metadata, such as ``{"attempt": n}`` or the ``type``, ``message`` and ``traceback`` of an
        error.
    """

    kind: Literal["value", "attempt", "end", "error"]
    value: Any = None
    meta: dict[str, Any] | None = None


def only_numbers(data: bytes) -> bytes | None:
    """Return a frame with those items of a yielded dict that may be numbers, or None for any other frame."""
    try:
        kind, seq, value, _ = load_small(data)
    except Exception:  # noqa: BLE001 - damaged bytes, written by another program
        return None
    value = getattr(value, "numbers", value)  # of a pickled or stored value
    if kind != FrameKind.VALUE or type(value) is not dict:
        return None
    numbers = {
        key: item
        for key, item in value.items()
        if type(key) is str
        and (type(item) in (int, float) or (type(item) is msgpack.ExtType and len(item.data) <= SCALAR_BYTES))
    }
    return plain_packb([kind, seq, numbers, None])


class Assembler:
    """Converts the frames of one journal into events, reassembling chunked values. Feed frames in order."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._missing = 0
        self._trimmed = False

    @property
    def open(self) -> bool:
        """Whether a chunked value is incomplete. If so, a reader's cursor stays before its first frame."""
        return self._missing > 0

    def gap(self) -> None:
        """Signal that frames were trimmed before the next one, so that chunks without a BEGIN are skipped."""
        self._drop()
        self._trimmed = True

    def feed(self, data: bytes, opener: Opener | None = None) -> Event | None:
        """Process one frame and return its event, or None if a chunked value is still incomplete.

        Raises
        ------
        UnpackError
            If the frame is damaged, or if a value has too few chunks, too many chunks or no BEGIN frame.
        """
        frame = Frame.from_bytes(data, opener)
        kind, meta = frame.kind, frame.meta or {}
        if kind is FrameKind.CHUNK:
            return self._chunk(frame)
        self._trimmed = False
        if kind is FrameKind.BEGIN and "total" not in meta:
            self._drop()
            return Event("attempt", frame.body, frame.meta)
        if self.open:
            missing = self._missing
            self._drop()
            raise UnpackError(
                f"damaged stream: the last {missing} bytes of a value are missing. Expected another CHUNK "
                f"frame, got a frame of kind {kind.name}"
            )
        if kind is FrameKind.BEGIN:
            total = meta["total"]
            if type(total) is not int or total < 1:
                raise UnpackError(
                    "damaged stream: expected the total size of a chunked value to be at least 1 byte, got "
                    f"{_short(total)}"
                )
            self._missing = total
            return None
        if kind is FrameKind.VALUE:
            return Event("value", frame.body, frame.meta)
        return Event("end" if kind is FrameKind.END else "error", frame.body, frame.meta)

    def _drop(self) -> None:
        self._parts, self._missing = [], 0

    def _chunk(self, frame: Frame) -> Event | None:
        if not self.open:
            if self._trimmed:
                return None
            raise UnpackError("damaged stream: got a CHUNK frame without a BEGIN frame before it")
        body = frame.body
        if type(body) is not bytes or not 0 < len(body) <= self._missing:
            missing = self._missing
            self._drop()
            size = f"{len(body)} bytes" if type(body) is bytes else type(body).__name__
            raise UnpackError(
                f"damaged stream: expected a CHUNK frame of 1 to {missing} bytes, got {size}. The value "
                f"needs only {missing} more bytes to be complete"
            )
        self._parts.append(body)
        self._missing -= len(body)
        if self._missing:
            return None
        packed = b"".join(self._parts)
        self._drop()
        return Event("value", unpack(packed))
