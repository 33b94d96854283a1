"""Packs and unpacks the large leaves of a value, such as a 200 MB array, with a single copy of their bytes.

msgpack copies its data at each nesting level. To avoid that, a 16-byte token replaces each large leaf while
msgpack runs, and the leaf is substituted at the end. The resulting bytes are the same as without tokens.
"""

from __future__ import annotations

import os
import struct
import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import msgpack

from lakeshore.errors import PackError

LARGE: Final = 1 << 20
"""The minimum size of a large leaf, in bytes."""
TOKEN_CODE: Final = 0
"""The ext code of a token. No real value uses it."""
CODES: Final = frozenset({1, 26})
"""The ext codes of leaves that end in raw bytes: arrays and pickles."""
BYTES: Final = -1
"""The pseudo ext code for plain bytes."""
_TOKEN_BYTES: Final = 16
_TOKEN_HEAD: Final = bytes((0xD8, TOKEN_CODE))
_MOST_ITEMS: Final = 10_000
"""A value with more items than this is not searched for large leaves."""
_HEAD_BYTES: Final = 64 * 1024
_JOINED_BYTES: Final = 4 * LARGE


_BIN_HEADERS: Final = ((2**8, 0xC4, ">BB"), (2**16, 0xC5, ">BH"), (2**64, 0xC6, ">BI"))
_LENGTHS: Final = 2**32
"""The limit of msgpack's length fields. A longer leaf is stored separately, and its header length wraps."""


@dataclass(frozen=True, slots=True)
class Source:
    """A re-readable sequence of buffers, which avoids copying the bytes into one object.

    If there are `segments`, they are the same bytes, cut where versions of the data may start to differ.
    """

    size: int
    buffers: Callable[[], Iterable[Any]]
    segments: tuple[Source, ...] = ()

    @classmethod
    def of(cls, buffer: Any) -> Source:
        """Return a source for one contiguous buffer."""
        return cls(memoryview(buffer).nbytes, lambda: (buffer,))

    def __iter__(self) -> Iterator[memoryview]:
        return (memoryview(buffer).cast("B") for buffer in self.buffers())

    def pieces(self, start: int, most: int) -> Iterator[memoryview]:
        """Yield the bytes from offset `start`, in pieces of at most `most` bytes.

        The pieces are views, so use each before taking the next. Only small buffers are copied, to join them.
        """
        least = min(most, _JOINED_BYTES)
        joined = bytearray()
        for view in self:
            rest = view[start:]
            start = max(0, start - view.nbytes)
            while rest:
                if joined or len(rest) < least:
                    taken = rest[: least - len(joined)]
                    joined += taken
                else:
                    taken = rest[:most]
                    yield taken
                rest = rest[len(taken) :]
                if len(joined) == least:
                    yield memoryview(joined)
                    joined = bytearray()
        if joined:
            yield memoryview(joined)


@dataclass(frozen=True, slots=True)
class Parts:
    """The body of a large leaf: `head` is a packed list of fewer than 15 items, and `raw` its last item."""

    head: bytes
    raw: Source

    def _start(self) -> bytes:
        size = self.raw.size
        code, length = next((code, length) for most, code, length in _BIN_HEADERS if size < most)
        return bytes((self.head[0] + 1,)) + self.head[1:] + struct.pack(length, code, size % _LENGTHS)

    def __iter__(self) -> Iterator[Any]:
        yield self._start()
        if self.raw.size:
            yield from self.raw

    def __len__(self) -> int:
        return len(self._start()) + self.raw.size


class Fields(list[Any]):
    """The unpacked items of a leaf's body. The last is a view that the value may keep, or `Pending`."""


@dataclass(slots=True, eq=False)
class Packed:
    """A packed value whose large leaves have not been copied into it yet.

    Attributes
    ----------
    data : bytes
        The value with a token in place of each large leaf.
    leaves : list of (token, code, parts)
        The leaves, in the order of their tokens.
    """

    data: bytes
    leaves: list[tuple[bytes, int, Parts]]

    def __len__(self) -> int:
        """Return the total size in bytes, including the leaves."""
        return len(self.data) + sum(len(parts) for _, _, parts in self.leaves)

    def whole(self) -> list[Any]:
        """Return the complete packed value as buffers, with each token replaced by its leaf.

        Raises
        ------
        PackError
            If a leaf is 4 GiB or larger, which msgpack cannot represent.
        """
        buffers: list[Any] = []
        start = 0
        for token, code, parts in self.leaves:
            at = self.data.index(_TOKEN_HEAD + token, start)
            if len(parts) >= _LENGTHS:
                raise oversize("value", len(self), _LENGTHS - 1)
            buffers += [self.data[start:at], struct.pack(">BIB", 0xC9, len(parts), code), *parts]
            start = at + len(_TOKEN_HEAD) + _TOKEN_BYTES
        return [*buffers, self.data[start:]] if buffers else [self.data]

    def apart(self) -> list[Any]:
        """Return `data` followed by the bodies of the leaves, as buffers."""
        return [self.data, *(part for _, _, parts in self.leaves for part in parts)]

    def sizes(self) -> list[list[Any]]:
        """Return ``[token, code, size]`` for `data`, which has an empty token, and for each leaf."""
        return [[b"", 0, len(self.data)], *([token, code, len(parts)] for token, code, parts in self.leaves)]


def cut(buffers: list[Any], most: int) -> Iterator[bytes]:
    """Return copies of the `Source.pieces` of consecutive buffers."""
    size = sum(memoryview(buffer).nbytes for buffer in buffers)
    return map(bytes, Source(size, lambda: buffers).pieces(0, most))


def oversize(what: str, size: int | None, limit: int) -> PackError:
    """Return the error for a `size` that exceeds `limit`. None means that the exact size is unknown."""
    reason = (
        "it refers to the same items many times, and each reference is packed as a full copy, so its size "
        "would be"
        if size is None
        else f"its size is {_size(size)},"
    )
    error = PackError(
        f"cannot pack {what}: {reason} over the limit of {_size(limit)} (LAKESHORE_MAX_PAYLOAD). Write the "
        "data to a file at the path that run.write(key) returns, then return the key instead"
    )
    error.too_large = True
    return error


def _size(count: int) -> str:
    return f"{count / 2**20:.1f} MiB ({count} bytes)" if count >= 2**20 else f"{count} bytes"


class _Held(threading.local):
    def __init__(self) -> None:
        self.leaves: list[tuple[bytes, int, Parts]] = []


held: Final = _Held()
"""The large leaves of the values that this thread is packing, those of the outermost value first."""
_views: dict[bytes, tuple[int, memoryview]] = {}


def with_raw(head: bytes, raw: Any) -> bytes | Parts:
    """Append raw bytes to a packed list as its last item.

    Parameters
    ----------
    head : bytes
        The packed list, which must have fewer than 15 items.
    raw : buffer or Source
        Contiguous bytes.
    """
    parts = Parts(head, raw if type(raw) is Source else Source.of(raw))
    return parts if parts.raw.size >= LARGE else b"".join(parts)


def hold(code: int, parts: Parts) -> msgpack.ExtType:
    """Record a leaf in `held`, and return the token that replaces it."""
    token = os.urandom(_TOKEN_BYTES)
    held.leaves.append((token, code, parts))
    return msgpack.ExtType(TOKEN_CODE, token)


def take_args(data: bytes) -> tuple[bytes, memoryview | None]:
    """Return the envelope with its large args removed, and a view of them. The view is None if small."""
    view = memoryview(data)
    for begin, body, end, code in _large_leaves(view):
        if code == BYTES and data[begin - 5 : begin] == b"\xa4args":
            return b"".join((view[:begin], b"\xc4\0", view[end:])), view[body:end]
    return data, None


def take_out(data: bytes | bytearray | memoryview, *, views: bool = False) -> tuple[Any, list[bytes]]:
    """Replace the large leaves in packed bytes with tokens. Also return the tokens, to pass to `forget`.

    If `views` is true, large bytes objects count as leaves too.
    """
    view = memoryview(data)
    found = [leaf for leaf in _large_leaves(view) if views or leaf[3] != BYTES]
    pieces: list[Any] = []
    tokens = []
    start = 0
    for begin, body, end, code in found:
        token = os.urandom(_TOKEN_BYTES)
        _views[token] = code, view[body:end]
        tokens.append(token)
        pieces += [view[start:begin], _TOKEN_HEAD, token]
        start = end
    return (b"".join((*pieces, view[start:])) if pieces else data), tokens


def leaf_of(token: bytes) -> tuple[int, memoryview] | None:
    """Return the code and body of the leaf for a token, or None."""
    return _views.get(token)


def lay_apart(leaves: list[tuple[bytes, int, memoryview]]) -> list[bytes]:
    """Register ``(token, code, body)`` leaves until `forget` is called, and return their tokens."""
    _views.update((token, (code, body)) for token, code, body in leaves)
    return [token for token, _, _ in leaves]


def forget(tokens: list[bytes]) -> None:
    """Release the leaves that `take_out` or `lay_apart` registered."""
    for token in tokens:
        del _views[token]


_SIZES: Final[dict[int, tuple[int, str]]] = {
    # first byte -> (number of fixed bytes that follow, struct format of the length field if there is one)
    **dict.fromkeys((0xC0, 0xC2, 0xC3), (0, "")),
    0xCA: (4, ""),
    0xCB: (8, ""),
    0xCC: (1, ""),
    0xCD: (2, ""),
    0xCE: (4, ""),
    0xCF: (8, ""),
    0xD0: (1, ""),
    0xD1: (2, ""),
    0xD2: (4, ""),
    0xD3: (8, ""),
    0xD4: (2, ""),
    0xD5: (3, ""),
    0xD6: (5, ""),
    0xD7: (9, ""),
    0xD8: (17, ""),
    0xC4: (0, ">B"),
    0xC5: (0, ">H"),
    0xC6: (0, ">I"),
    0xD9: (0, ">B"),
    0xDA: (0, ">H"),
    0xDB: (0, ">I"),
    0xC7: (1, ">B"),
    0xC8: (1, ">H"),
    0xC9: (1, ">I"),
    0xDC: (0, ">H"),
    0xDD: (0, ">I"),
    0xDE: (0, ">H"),
    0xDF: (0, ">I"),
}
"""Source: the MessagePack specification, "Formats"."""


def _large_leaves(view: memoryview) -> list[tuple[int, int, int, int]]:
    """Return ``(start, start of the body, end, code)`` for the large exts and bytes in lists and maps.

    The list is empty if the bytes are damaged or contain more than 10,000 items.
    """
    found: list[tuple[int, int, int, int]] = []
    position, waiting = 0, 1
    for _ in range(_MOST_ITEMS):
        if not waiting:
            return found if position == len(view) else []
        if position >= len(view):
            return []
        first, begin, position = view[position], position, position + 1
        waiting -= 1
        if first < 0x80 or first >= 0xE0:
            continue
        if first < 0x90:
            waiting += 2 * (first - 0x80)
        elif first < 0xA0:
            waiting += first - 0x90
        elif first < 0xC0:
            position += first - 0xA0
        elif first in _SIZES:
            extra, text = _SIZES[first]
            if text:
                length = struct.Struct(text)
                if position + length.size > len(view):
                    return []
                extra += length.unpack_from(view, position)[0]
                position += length.size
            if first >= 0xDC:  # the length of a list or a map counts its items, not its bytes
                waiting += extra * (1 if first < 0xDE else 2)
                continue
            if first == 0xC9 and extra > LARGE and position < len(view) and view[position] in CODES:
                found.append((begin, position + 1, position + extra, view[position]))
            elif first == 0xC6 and extra > LARGE:
                found.append((begin, position, position + extra, BYTES))
            position += extra
        else:
            return []
    return []


def split_raw(body: memoryview) -> list[Any] | None:
    """Unpack a list from `with_raw`, with a view of its raw bytes, or return None for any other body."""
    unpacker = msgpack.Unpacker(max_buffer_size=_HEAD_BYTES)
    unpacker.feed(body[:_HEAD_BYTES])
    try:
        items = [unpacker.unpack() for _ in range(unpacker.read_array_header() - 1)]
    except Exception:  # noqa: BLE001 - `fields` reports what is wrong with it
        return None
    at = unpacker.tell()
    if bytes(body[at : at + 5]) != struct.pack(">BI", 0xC6, (len(body) - at - 5) % _LENGTHS):
        return None
    return [*items, body[at + 5 :]]
