"""`pack` and `unpack`, which convert a value to bytes and back, either exactly or with an error.

msgpack's C code does most of the work. If its result could be inexact, Python code walks the value instead
and identifies any part that cannot be serialized.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import io
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from contextvars import ContextVar
from functools import partial
from itertools import chain, compress
from typing import Any

import msgpack
from msgpack import ExtType, unpackb

from lakeshore.base import panics
from lakeshore.errors import DispatchError, PackError, PickleRefused, UnpackError
from lakeshore.wire import content, large, pieces, registry
from lakeshore.wire.codecs import (
    DECODERS,
    ENCODERS,
    NoCodec,
    Pickled,
    Refused,
    Stored,
    new_packer,
    plain_packb,
)
from lakeshore.wire.content import Linked, Opener, Split
from lakeshore.wire.expansion import has_cycle, outgrows
from lakeshore.wire.owned import FillingOpener, Pending
from lakeshore.wire.pieces import EXT32, Assembled, Recipe

MAX_DEPTH = 512
_FAST_EXTS = 4  # the nesting depth of ExtTypes at which Python takes over, as each level uses C stack
_TUPLE, _SET, _FROZENSET, _SCALAR, _SLICE = 5, 15, 16, 17, 23
_ARRAY, _TENSOR, _TABLE, _PICKLED, _STORED = 1, 2, 19, 26, 27
_READS_PENDING = frozenset({_ARRAY, _TENSOR, content.TRANSPOSED})
"""The codes of the parts whose decoders accept `Pending`."""
_READS_VIEWS = frozenset({19, 21})
"""The ext codes of tables, whose decoders can read from a view without copying."""
_MOST_SPLIT = 1000
"""A list or dict with up to this many items is stored item by item, so that values can share items."""
_MOST_SEARCHED = 20_000
"""The limit for those items over all levels of a value."""
_NESTING: dict[type, int] = {tuple: _TUPLE, set: _SET, frozenset: _FROZENSET, slice: _SLICE}
_CONTAINERS = frozenset({list, dict, *_NESTING})
_SCALARS = frozenset({type(None), bool, float, bytes})
# msgpack packs these types without calling `default`, but unpacks them as a different type.
_INEXACT = frozenset({bytearray, memoryview, ExtType, msgpack.Timestamp})
# Their first bytes, which are the bin and ext headers.
_INEXACT_HEADER = re.compile(rb"[\xc4-\xc9\xd4-\xd8]")
_MAX_LENGTH = 2**32 - 1
_TOO_DEEP = f"nested deeper than {MAX_DEPTH} levels"
_CIRCULAR = "it contains itself (a circular reference)"


class _Walk(Exception):
    """The C code cannot handle this value exactly, so Python code has to walk it."""


class _Unread(Exception):
    """Carries an `Opener`'s error past the handlers for damaged bytes."""


class _Left(Exception):
    """An `Opener` has chosen to leave a placeholder in the value."""


_opener: ContextVar[Opener | None] = ContextVar("lakeshore_opener", default=None)


def pack(value: Any, *, limit: int | None = None, at: str = "") -> bytes:
    """Serialize a value to bytes.

    Parameters
    ----------
    value : object
        A value of a type listed in `lakeshore.wire` or of a registered type, nested up to 512 levels deep.
    limit : int or None
        The maximum size of the result in bytes, or None for no limit.
    at : str
        The name to use for `value` in error messages, such as ``"args"``.

    Returns
    -------
    bytes
        The serialized value, which `unpack` restores.

    Raises
    ------
    PackError
        If a part of the value cannot be serialized exactly. The message gives the path to that part and a
        fix. Also raised if the value is nested too deeply, contains itself or exceeds `limit`.
    """
    packed = pack_apart(value, limit=limit, at=at)
    return b"".join(packed.whole()) if packed.leaves else packed.data


def pack_apart(
    value: Any, *, limit: int | None = None, at: str = "", split: Split | None = None
) -> large.Packed:
    """Serialize a value like `pack`, but without copying its large leaves into the result.

    If `split` is given, it collects the large parts. They still count towards `limit`.
    """
    what = f"value{' at ' + at if at else ''}"
    if outgrows(value, limit or _MAX_LENGTH, depth=MAX_DEPTH):
        if has_cycle(value):  # it does not count as too large, so the caller may pickle it
            raise PackError(f"cannot pack {what}: {_CIRCULAR}")
        raise large.oversize(what, None, limit or _MAX_LENGTH)
    packed = _pack(value, at, None) if split is None else _pack_split(value, at, split)
    if limit is not None and (size := len(packed) + (0 if split is None else split.size)) > limit:
        raise large.oversize(what, size, limit)
    return packed


def _pack(value: Any, at: str, split: Split | None) -> large.Packed:
    packed = _pack_fast(value, split)
    if packed is None:  # outside an exception handler, so that a PackError is not chained to that exception
        packed = large.Packed(_pack_walking(value, at, split), [])
    return packed


def _pack_split(value: Any, at: str, split: Split) -> large.Packed:
    """Pack a value into less than `large.LARGE` bytes by splitting off leaves, and then containers."""
    if not _has_items(value, _MOST_SPLIT):
        value = split.raw(value)
    elif bytes in map(type, value.values() if type(value) is dict else value):  # msgpack would copy it twice
        value = _replaced(value, split.raw)
    packed = None if split.has_containers else _pack_fast(value, split)
    if packed is not None and (len(packed.data) < large.LARGE or not split.is_possible()):
        return packed
    with contextlib.suppress(_Walk):  # `_pack` then names the path of the cycle
        value = _shrunk(value, split, _MOST_SEARCHED, at)
    return _pack(value, at, split)


def _has_items(value: Any, most: int) -> bool:
    kind = type(value)
    return (kind is list or kind is tuple or kind is dict) and len(value) <= most


def _shrunk(value: Any, split: Split, budget: int, at: str | None = None) -> Any:
    """Return a value with placeholders for its innermost large parts, looking at up to `budget` items.

    `at` is given for the outermost value. Only that raises `PackError`, whose message has the full path.
    """
    kind = type(value)
    if kind not in _CONTAINERS and not (kind is str and len(value) >= large.LARGE // 4):  # UTF-8 is longer
        return split.raw(value)
    if (known := split.known(value)) is not None:
        return known
    others = split.take()
    try:
        smaller = value
        if _has_items(value, min(budget, _MOST_SPLIT)):
            share = budget // (len(value) + 1)
            smaller = _replaced(value, lambda item: _shrunk(item, split, share))
        try:
            data = _pack(smaller, at or "", split).data
        except PackError as error:
            if at is not None:
                raise
            if str(error).endswith(_CIRCULAR):  # each further part of a graph would fail as slowly
                raise _Walk from None
            return smaller
        if len(data) < large.LARGE or not split.is_possible():
            return smaller
        return split.whole(value, data)
    finally:
        others |= split.parts
        split.parts = others


def _replaced(items: Any, replace: Callable[[Any], Any]) -> Any:
    if type(items) is dict:
        return {key: replace(item) for key, item in items.items()}
    return type(items)(map(replace, items))


def unpack(data: bytes | memoryview, opener: Opener | None = None) -> Any:
    """Deserialize a value from the bytes that `pack` returned.

    Parameters
    ----------
    data : bytes or memoryview
        The serialized value.
    opener : callable, optional
        Reads the content that the value refers to. Bytes returned by a plane include their own opener.
        Without an opener, each large part is returned as a `Stored` placeholder.

    Raises
    ------
    UnpackError
        If the bytes are damaged or nested too deeply, or if the value needs a package that is not installed.
    ContentError
        If content is missing or damaged.
    """
    return decode(data, MAX_DEPTH, opener=opener)


def unpack_apart(sizes: list[list[Any]], pieces: Iterable[bytes], opener: Opener | None = None) -> Any:
    """Deserialize a value from the buffers that `large.Packed.apart` returned.

    Parameters
    ----------
    sizes : list
        The result of `large.Packed.sizes`.
    pieces : iterable of bytes
        The bytes of the buffers, split at any positions.

    Raises
    ------
    UnpackError
        If the bytes are damaged or do not match `sizes`.
    """
    bodies: list[bytearray] = [bytearray()]
    for piece in pieces:
        rest = memoryview(piece)
        while rest:
            room = sizes[len(bodies) - 1][2] - len(bodies[-1])
            bodies[-1] += rest[:room]
            rest = rest[room:]
            if rest:
                if len(bodies) == len(sizes):
                    raise UnpackError("cannot unpack: got more bytes than the recorded size of the value")
                bodies.append(bytearray())
    if [len(body) for body in bodies] != [size for _, _, size in sizes]:
        raise UnpackError(f"cannot unpack an incomplete value: got only {sum(map(len, bodies)):,} bytes")
    leaves = [
        (token, code, memoryview(body)) for (token, code, _), body in zip(sizes[1:], bodies[1:], strict=True)
    ]
    tokens = large.lay_apart(leaves)
    try:
        return decode(bodies[0], MAX_DEPTH, opener=opener)
    finally:
        large.forget(tokens)


def _pack_fast(value: Any, split: Split | None) -> large.Packed | None:
    """Pack a value with msgpack's C code, or return None if the result may be inexact."""
    leaves = large.held.leaves
    outer = len(leaves)  # a codec may call `pack` recursively
    try:
        data: bytes = new_packer(default=partial(_default, 0, split)).pack(value)
        if len(data) > MAX_DEPTH or _INEXACT_HEADER.search(data) is not None:
            _check(value, MAX_DEPTH, packing=True)
        return large.Packed(data, leaves[outer:])
    except DispatchError:  # from `split.is_possible`
        raise
    except panics.or_errors():  # the walk packs it, or finds the reason
        return None
    finally:
        del leaves[outer:]


def _default(level: int, split: Split | None, value: Any) -> ExtType:
    kind = type(value)
    code = _NESTING.get(kind)
    if code is not None:
        if level == _FAST_EXTS:
            raise _Walk
        return ExtType(code, new_packer(default=partial(_default, level + 1, split)).pack(_items(value)))
    codec = registry.encoder(kind)
    if codec is None:
        raise _Walk
    code, body = _encoded(value, *codec, split)
    if isinstance(body, bytes):
        return ExtType(code, body)
    return large.hold(code, body) if level == 0 and code in large.CODES else ExtType(code, b"".join(body))


def _encoded(
    value: Any, code: int, encode: Callable[[Any], bytes | large.Parts], split: Split | None
) -> tuple[int, bytes | large.Parts]:
    """Return the code and body of a leaf, or of its `Stored` placeholder if the leaf is large."""
    stored = None if split is None else split.known(value)
    if stored is None and split is not None and code == _TABLE:
        columns = registry.column_codec(_TABLE).encode_columns(value)
        if columns is not None and split.is_possible():
            stored = split.leaf(value, content.COLUMNS, columns)
    if stored is None:
        body = encode(value)
        if split is None or len(body) < large.LARGE or not split.is_possible():
            return code, body
        if code == _ARRAY and value.flags.fnc:
            code, body = content.TRANSPOSED, encode(value.T)
        stored = split.leaf(value, code, body)
    return _STORED, ENCODERS[Stored][1](stored)


def _items(value: Any) -> list[Any]:
    return [value.start, value.stop, value.step] if type(value) is slice else list(value)


def _check(value: Any, depth: int, *, packing: bool) -> None:
    """Raise `_Walk` if `value` is nested deeper than `depth` or, when `packing`, has an inexact type."""
    items: Collection[Any] = [value]
    for _ in range(depth + 1):
        kinds = set(map(type, items))
        if packing and not kinds.isdisjoint(_INEXACT):
            raise _Walk
        nested = kinds & _CONTAINERS
        if not nested:
            return
        level = list(items)
        if len(nested) < len(kinds):
            level = list(compress(items, map(_CONTAINERS.__contains__, map(type, items))))
        items = []
        if dict in nested:
            dicts = level if len(nested) == 1 else [item for item in level if type(item) is dict]
            items = list(chain.from_iterable(map(dict.values, dicts)))
            if set(map(type, chain.from_iterable(dicts))) != {str}:
                items += chain.from_iterable(dicts)
            level = [] if len(nested) == 1 else [item for item in level if type(item) is not dict]
        if slice in nested:
            level = [_items(item) if type(item) is slice else item for item in level]
        items = level[0] if len(level) == 1 and not items else [*items, *chain.from_iterable(level)]
    raise _Walk


def _pack_walking(value: Any, at: str, split: Split | None) -> bytes:
    path: list[tuple[str, Any]] = []
    no_codec = False
    try:
        return plain_packb(_plain(value, path, set(), split))
    except (PackError, DispatchError, MemoryError):
        raise
    except Refused as error:
        reason, no_codec = str(error), isinstance(error, NoCodec)
    except RecursionError:
        reason = f"{_TOO_DEEP}, or deeper than Python's recursion limit allows. Flatten it"
    except panics.or_errors() as error:  # the value's own code may raise anything
        reason = "serialization failed"
        if "recursion limit" in str(error):  # msgpack before 1.2 allows one level less
            reason = f"{_TOO_DEEP}, or deeper than this version of msgpack allows"
        elif "changed" in str(error) and "iteration" in str(error):
            reason = "it changed while it was being packed"
        reason += f" ({type(error).__name__}: {error})"
    place = (at + _path_text(path)).lstrip()
    refusal = PackError(f"cannot pack value{' at ' + place if place else ''}: {reason}")
    refusal.no_codec = no_codec
    raise refusal


def _plain(value: Any, path: list[tuple[str, Any]], above: set[int], split: Split | None) -> Any:
    """Convert `value` to msgpack's native types and ExtTypes. After an error, `path` leads to the cause."""
    kind = type(value)
    if kind in _SCALARS and (kind is not bytes or len(value) <= _MAX_LENGTH):
        return value
    if kind is int and -(2**63) <= value < 2**64:
        return value
    if kind is str:
        return _plain_text(value)
    if kind is Linked:
        return bytes(value)
    if kind not in _CONTAINERS:
        return _plain_leaf(value, split)
    if id(value) in above:
        raise Refused(_CIRCULAR)
    if len(above) >= MAX_DEPTH:
        raise Refused(f"{_TOO_DEEP}. Flatten it")
    above.add(id(value))
    if kind is dict:
        table = {}
        for key, item in value.items():
            path.append(("key", key))
            plain_key = _plain(key, path, above, split)
            path[-1] = ("item", key)
            table[plain_key] = _plain(item, path, above, split)
            path.pop()
        above.discard(id(value))
        if len(table) != len(value):
            raise Refused(
                "two keys of the dict become the same key when serialized; check whether the keys contain NaN"
            )
        return table
    items = []
    for index, item in enumerate(_items(value)):
        path.append(("part" if kind is slice else "item", index))
        items.append(_plain(item, path, above, split))
        path.pop()
    above.discard(id(value))
    return items if kind is list else ExtType(_NESTING[kind], plain_packb(items))


def _plain_text(value: str) -> str:
    try:
        size = len(value.encode())
    except UnicodeEncodeError as error:
        raise Refused(
            f"the str has a lone surrogate at index {error.start}, which UTF-8 cannot encode; convert it to "
            "bytes with value.encode('utf-8', 'surrogateescape')"
        ) from None
    if size > _MAX_LENGTH:
        raise Refused("a str must be smaller than 4 GiB; write it to a file with run.write(key)")
    return value


def _plain_leaf(value: Any, split: Split | None) -> ExtType:
    kind = type(value)
    name = f"{kind.__module__}.{kind.__qualname__}"
    try:
        known = registry.encoder(kind)
        if known is not None:
            code, leaf = _encoded(value, *known, split)
            return ExtType(code, leaf if isinstance(leaf, bytes) else b"".join(leaf))
    except ImportError as error:
        raise Refused(f"serializing {name} needs a package that is not installed: {error}") from error
    except (MemoryError, RecursionError, Refused, DispatchError):
        raise
    except Exception as error:
        raise Refused(f"{name} cannot be encoded: {type(error).__name__}: {error}") from error
    try:
        codec = registry.user_encoder(value)
        body = codec and codec.encode(value)
    except (MemoryError, RecursionError):
        raise
    except Exception as error:
        raise Refused(f"a registered codec failed on {name}: {type(error).__name__}: {error}") from error
    if codec is None:
        raise NoCodec(f"no codec for {kind.__qualname__!r}; {advice(value)}")
    if type(body) is not bytes:
        raise Refused(
            f"the encode function of codec {codec.name!r} must return bytes, got {type(body).__name__}; use "
            "wire.pack() to convert its result to bytes"
        )
    return ExtType(codec.code, body)


def _path_text(path: list[tuple[str, Any]]) -> str:
    text = ""
    steps: list[tuple[str, Any]] = path if len(path) <= 24 else [*path[:12], ("gap", None), *path[-12:]]
    for kind, step in steps:
        if kind == "gap":
            text += " ... "
        elif kind == "part":
            text += f".{('start', 'stop', 'step')[step]}"
        else:
            text += f"[{_short(step)}]" if kind == "item" else f" key {_short(step)}"
    return text


def _short(key: Any) -> str:
    try:
        text = f'"{key}"' if type(key) is str and '"' not in key and key.isprintable() else repr(key)
    except Exception:  # noqa: BLE001 - a key's own repr may raise anything
        text = f"<{type(key).__name__}>"
    return text if len(text) <= 60 else f"{text[:57]}..."


_ADVICE = {
    "memoryview": "use bytes(value) instead",
    "ExtType": "register a codec for the type that it represents",
    "Timestamp": "use value.to_datetime() instead",
    "ellipsis": "use None or a str instead",
    "NotImplementedType": "use None or a str instead",
    "OrderedDict": "use dict(value) or list(value.items()) instead; both keep the order",
    "deque": "use list(value) instead",
}


def advice(value: object) -> str:
    """Return a suggestion for what to send instead of `value`, which has no codec."""
    kind = type(value)
    if kind.__name__ in _ADVICE:
        return _ADVICE[kind.__name__]
    if isinstance(value, enum.Enum):
        return "it is an Enum, so use its .value instead, or register a codec"
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return "it is a dataclass, so use dataclasses.asdict(value) instead, or register a codec"
    if isinstance(value, tuple) and hasattr(kind, "_fields"):
        return (
            "it is a namedtuple, so use value._asdict() or tuple(value) instead. Alternatively, register a "
            "codec"
        )
    if hasattr(kind, "model_dump"):
        return "it is a pydantic model, so use value.model_dump() instead, or register a codec"
    if isinstance(value, BaseException):
        return "raise the exception, or use its message instead: str(value)"
    for base in (str, bytes, bytearray, int, float, complex, dict, list, tuple, set, frozenset):
        if isinstance(value, base):
            return (
                f"it is a subclass of {base.__name__} and would lose its type, so use "
                f"{base.__name__}(value) instead"
            )
    if isinstance(value, type) or callable(value):
        return "functions and classes cannot be sent as values. To run a function, submit thunk(f, ...)"
    if isinstance(value, Iterable):
        return (
            "use list(value) or a dict of plain values instead. Alternatively, register a codec with "
            "wire.register"
        )
    return "use a dict of plain values, or register a codec with wire.register"


def decode(
    data: bytes | bytearray | memoryview, depth: int, *, views: bool = False, opener: Opener | None = None
) -> Any:
    """Deserialize a value that is nested at most `depth` levels deep. Raises `UnpackError`.

    If `views` is true, large bytes objects are returned as views of `data`.
    """
    if isinstance(data, Linked):
        opener = opener or data.opener
        data = bytes(data)
    if opener is None:
        return _decode(data, depth, views=views)
    token = _opener.set(opener)
    try:
        return _decode(data, depth, views=views)
    except _Unread as unread:
        error: Exception = unread.args[0]
    finally:
        _opener.reset(token)
    raise error


def _load_stored(stored: Any) -> Any:
    """Load the part that a `Stored` refers to, or return the placeholder if no opener can read it."""
    opener = _opener.get()
    if opener is None or type(stored) is not Stored:
        return stored
    code = stored.code
    head = stored.head
    recipes: list[Recipe] = [[[name]] for name in stored.names]
    if code == content.ASSEMBLED:
        code, head, recipes = load(head, ExtType)
    if code == content.VIEW and isinstance(opener, content.LazyOpener):
        return stored
    if code in _READS_PENDING and head and isinstance(opener, FillingOpener):
        with contextlib.suppress(MemoryError):  # the opener explains a lack of memory below
            return _filled(code, head, recipes, opener)
    try:
        data = [Assembled(recipe, partial(_open, opener)) for recipe in recipes]
    except _Left:
        return stored
    if code == _PICKLED:
        views = [each.whole() for each in data]
        pickle = head or bytes(views.pop(0))
        return Pickled(stored.type, stored.text, pickle, stored.numbers, tuple(views))
    if code == content.COLUMNS:
        return registry.column_codec(_TABLE).decode_columns(load(head, ExtType), data[0])
    return _part_of(code, head, data[0].whole())


def _open(opener: Opener, name: str) -> memoryview:
    content.check_name(name)
    try:
        view = opener(name)
    except Exception as error:
        raise _Unread(error) from error
    if view is None:
        raise _Left
    return view


def _filled(code: int, head: bytes, recipes: list[Recipe], opener: FillingOpener) -> Any:
    """Return an array or a tensor that owns its memory. The bytes of either are never cut into pieces."""
    [[piece]] = recipes
    name, *patch_names = map(content.check_name, piece)

    def read_into(target: memoryview) -> None:
        try:
            opener.fill(name, target)
        except Exception as error:
            raise _Unread(error) from error
        for patch_name in patch_names:
            pieces.apply_patches(_open(opener, patch_name), target)

    is_transposed = code == content.TRANSPOSED
    raw = Pending(content.size_of(name), read_into, is_transposed)
    return _decoder_of(_ARRAY if is_transposed else code)(large.Fields([*load(head, ExtType), raw]))


def _decoder_of(code: int) -> Callable[[Any], Any]:
    decoder = registry.decoder(code)
    if decoder is None:
        raise UnpackError(
            f"cannot unpack stored content with the unknown type code {code}. Upgrade lakeshore."
        )
    return decoder


def _part_of(code: int, head: bytes, view: memoryview) -> Any:
    if code == content.TRANSPOSED:
        return _part_of(_ARRAY, head, view).T
    if code == content.WHOLE:
        return _decode(view, MAX_DEPTH, views=False)
    if code in (content.VIEW, large.BYTES):
        return view if code == content.VIEW else bytes(view)
    decoder = _decoder_of(code)
    if head:
        return decoder(large.Fields([*load(head, ExtType), view]))
    return decoder(view if code in _READS_VIEWS else bytes(view))


def _decode(data: bytes | bytearray | memoryview, depth: int, *, views: bool) -> Any:
    tokens: list[bytes] = []
    try:
        if (views or type(data) is not bytearray) and len(data) > large.LARGE:
            data, tokens = large.take_out(data, views=views)
        try:
            value = load(data, _hooks[0])
            if len(data) > depth:  # each level needs at least one byte
                _check(value, depth, packing=False)
        except _Walk:
            items = [load(data, ExtType)]
            _decode_item(items, 0, depth)
            value = items[0]
    except (UnpackError, _Unread, DispatchError, PickleRefused):  # the last two come from `fetch_result`
        raise
    except RecursionError as error:
        raise UnpackError(
            "cannot unpack: the value is nested too deeply for Python's recursion limit"
        ) from error
    except Exception as error:
        raise UnpackError(f"cannot unpack: {_reason(error, data)}") from error
    finally:
        if tokens:
            large.forget(tokens)
    return value


_SMALL = 64 * 1024
_NO_LIST = bytes({*range(256)} - {*range(0x80, 0xA0), *range(0xDC, 0xE0)})
"""All bytes that cannot start a msgpack list or map. The count of the other bytes bounds the depth."""


def decode_plain(data: bytes) -> Any:
    """Deserialize an envelope to msgpack's native types and ExtTypes, or raise `UnpackError`."""
    try:
        value = load(data, ExtType)
        if len(data) > _SMALL or len(bytes(data).translate(None, _NO_LIST)) > MAX_DEPTH:
            _check(value, MAX_DEPTH, packing=False)
    except _Walk:
        raise UnpackError(f"cannot unpack the job: {_TOO_DEEP}") from None
    except Exception as error:
        raise UnpackError(f"not a serialized job: {_reason(error, data)}") from error
    return value


def _reason(error: Exception, data: bytes | bytearray | memoryview) -> str:
    if type(data) is not bytes and not isinstance(data, (bytearray, memoryview)):
        return f"expected bytes, got {type(data).__name__}"
    if isinstance(error, ImportError):
        from lakeshore.base.integrations.registry import packages  # any other may be the user's own

        fix = f"it: pip install {error.name}" if error.name in packages() else "the package that provides it"
        return f"it needs a package that is not installed ({error}). Install {fix}"
    if isinstance(error, msgpack.exceptions.StackError):
        return _TOO_DEEP
    if isinstance(error, msgpack.exceptions.ExtraData):
        return f"{len(error.extra)} bytes are left over after the value"
    return f"the bytes are damaged or in a different format ({type(error).__name__}: {error})"


def load(data: bytes | bytearray | memoryview, ext_hook: Callable[[int, bytes], Any]) -> Any:
    """Unpack `data` with msgpack, after checking that it is as long as its length fields declare."""
    if len(data) > MAX_DEPTH:
        # Unpacking allocates each list at its declared length, whereas skipping allocates nothing.
        scan = msgpack.Unpacker(max_buffer_size=len(data))
        scan.feed(data)
        scan.skip()
    return unpackb(data, ext_hook=ext_hook, strict_map_key=False, timestamp=3)


def _build(code: int, items: Any) -> Any:
    if type(items) is not list:
        raise UnpackError(
            f"cannot unpack: expected a list for msgpack extension type {code}, got {type(items).__name__}"
        )
    if code == _TUPLE:
        return tuple(items)
    if code == _SLICE:
        if len(items) != 3:
            raise UnpackError(f"cannot unpack: expected 3 items for a slice, got {len(items)}")
        return slice(*items)
    return set(items) if code == _SET else frozenset(items)


def _make_hook(level: int) -> Callable[[int, bytes], Any]:
    def hook(code: int, data: Any) -> Any:
        if code in _NESTING_CODES:
            if level == _FAST_EXTS:
                raise _Walk
            return _build(code, load(data, _hooks[level + 1]))
        if code in registry.USER_CODES and registry.user_decoder(code) is not None:
            raise _Walk
        return _decode_leaf(code, data)

    return hook


_NESTING_CODES = frozenset(_NESTING.values())


def load_small(data: bytes) -> Any:
    """Unpack a value for a one-line display. Arrays, tables and images are left as ExtTypes."""

    def hook(code: int, body: bytes) -> Any:
        if code in _NESTING_CODES:
            return _build(code, load(body, hook))
        if code == _SCALAR and (decode := registry.decoder(code)) is not None:
            return decode(body).item()
        return DECODERS[code](body) if code in DECODERS else ExtType(code, body)

    return load(data, hook)


def load_items(data: bytes, most: int) -> Any:
    """Return the items of a large packed dict that are at most `most` bytes each, or return a `Pickled`.

    Raises
    ------
    ValueError
        If the value is neither a dict nor a `Pickled`.
    """
    if data[0] == EXT32 and data[5] == _PICKLED:
        return load_small(data)
    items = packed_items(data, has_keys=True)
    return {key: load_small(bytes(value)) for key, value in items if len(value) <= most}


def packed_items(data: bytes, *, has_keys: bool) -> Iterator[tuple[object, memoryview]]:
    """Yield each key of a packed dict, or each index of a packed list, with the bytes of its value."""
    unpacker = msgpack.Unpacker(io.BytesIO(data), max_buffer_size=len(data))
    for number in range(unpacker.read_map_header() if has_keys else unpacker.read_array_header()):
        key = unpacker.unpack() if has_keys else number
        start = unpacker.tell()
        unpacker.skip()
        yield key, memoryview(data)[start : unpacker.tell()]


_hooks: list[Callable[[int, bytes], Any]] = [_make_hook(level) for level in range(_FAST_EXTS + 1)]


def _decode_item(items: list[Any], index: int, depth: int) -> None:
    """Decode the ExtTypes in ``items[index]`` in place, using one Python frame per level and no C stack.

    The list releases the encoded bytes before the next level is decoded, so nesting needs no extra memory.
    """
    value, code = items[index], None
    if type(value) is ExtType:
        code, data = value
        items[index] = value = None
        if code not in _NESTING_CODES:
            items[index] = _decode_leaf(code, data)
            return
        value = load(data, ExtType)
        del data
        if type(value) is not list:
            _build(code, value)  # raises
    elif type(value) is not list and type(value) is not dict:
        return
    if depth <= 0:
        raise UnpackError(f"cannot unpack: the value is {_TOO_DEEP}")
    is_map = type(value) is dict
    parts = [*value.keys(), *value.values()] if is_map else value
    items[index] = value = None
    for part in range(len(parts)):
        _decode_item(parts, part, depth - 1)
    if is_map:
        half = len(parts) // 2
        items[index] = dict(zip(parts[:half], parts[half:], strict=True))
    else:
        items[index] = parts if code is None else _build(code, parts)


def _decode_leaf(code: int, data: Any) -> Any:
    if code == large.TOKEN_CODE and (leaf := large.leaf_of(data)) is not None:
        code, data = leaf
        if code == large.BYTES:
            return data
    decode = registry.decoder(code)
    if decode is not None:
        return _load_stored(decode(data)) if code == _STORED else decode(data)
    codec = registry.user_decoder(code)
    if codec is None:
        return ExtType(code, data)
    try:
        return codec.decode(data)
    except (UnpackError, RecursionError):
        raise
    except Exception as error:
        raise UnpackError(
            f"cannot unpack: codec {codec.name!r} (extension type {code}) failed with "
            f"{type(error).__name__}: {error}"
        ) from error
