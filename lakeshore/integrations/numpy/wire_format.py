"""Codecs for NumPy arrays (code 1) and scalars (code 17). A dtype is preserved exactly or rejected.

The body is packed [dtype, shape, raw bytes in C order]. dtype is `dtype.str`, or for a structured array its
`descr`: a list of [name, dtype] or [name, dtype, shape]. Padding is an unnamed entry and is sent as zeros,
because its memory is uninitialized. A field with a title has the name [title, name].

For a small array in Fortran order, the list has msgpack's 3-byte header instead of the 1-byte one. Earlier
releases read the same list, and get the same values in C order. `content.TRANSPOSED` covers large arrays.
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from lakeshore.wire.codecs import MAX_FIELDS, Refused, fields, plain_packb
from lakeshore.wire.large import LARGE, Fields, Parts, Source, with_raw
from lakeshore.wire.owned import Pending

_KINDS = "biufcSUVmM"
_TEXT = re.compile(r"[<>=|]?[biufcSUVmM?][0-9]{0,10}(?:\[[0-9]{0,10}[A-Za-z]{1,7}\])?|[a-z]{3,11}[0-9]{0,3}")
_MAX_NESTED = 16
_BLOCK_BYTES = 16 * LARGE
_FORTRAN_HEADER = b"\xdc\x00\x03"


def encoder(kind: type) -> tuple[int, Callable[[Any], bytes | Parts]] | None:
    """Return the codec for exactly this type, or None. Raises `Refused` for types that would lose data."""
    if kind is np.ndarray:
        return 1, encode_array
    if kind.__module__ == "numpy" and issubclass(kind, np.generic):
        if kind is np.record or kind is np.object_:
            raise Refused(f"a numpy.{kind.__name__} cannot be serialized exactly; use value.item() instead")
        return 17, encode_scalar
    if issubclass(kind, np.ma.MaskedArray):
        raise Refused(
            "a MaskedArray would lose its mask when serialized; use the tuple (value.data, value.mask) "
            "instead"
        )
    if issubclass(kind, np.recarray):
        raise Refused(
            "a recarray would become a plain array when serialized; use value.view(value.dtype.descr, "
            "numpy.ndarray) instead"
        )
    if issubclass(kind, np.ndarray):
        raise Refused(
            f"a {kind.__name__} would become a plain array when serialized; use np.array(value) instead"
        )
    if issubclass(kind, np.dtype):
        raise Refused(
            "a numpy dtype object cannot be serialized; use value.str instead (value.descr for a "
            "structured dtype)"
        )
    return None


def encode_array(value: np.ndarray[Any, Any]) -> bytes | Parts:
    """Return the body of an array of any layout."""
    head = plain_packb([_dtype_text(value.dtype), list(value.shape)])
    body = with_raw(head, Source(value.nbytes, lambda: blocks(value)))
    if isinstance(body, bytes) and value.flags.fnc:
        return _FORTRAN_HEADER + body[1:]
    return body


def blocks(array: np.ndarray[Any, Any]) -> Iterator[Any]:
    """Yield an array's bytes in C order, a few rows at a time to limit the size of any copies."""
    if array.nbytes <= _BLOCK_BYTES or array.size == 1:
        yield np.ascontiguousarray(_without_padding(array)).reshape(-1).view(np.uint8).data
    elif len(array) == 1:
        yield from blocks(array[0])
    else:
        rows = max(1, _BLOCK_BYTES * len(array) // array.nbytes)
        for start in range(0, len(array), rows):
            yield from blocks(array[start : start + rows])


def decode_array(body: bytes | memoryview | Fields) -> np.ndarray[Any, Any]:
    """Decode an array. The result is writable and does not share its memory."""
    text, shape, raw = fields(body, 3, "an array")
    dtype = _read_dtype(text)
    if type(shape) is not list or not all(type(n) is int and n >= 0 for n in shape):
        raise ValueError("expected non-negative ints for the shape of an array")
    size = len(raw) if isinstance(raw, (bytes, memoryview, Pending)) else -1
    if math.prod(shape) * dtype.itemsize != size or dtype.itemsize == 0:
        raise ValueError("the size of an array's data does not match its shape and dtype")
    if type(raw) is Pending:
        return _read_pending(raw, dtype, shape)
    view = np.frombuffer(raw, dtype).reshape(shape)
    array = view if type(body) is Fields else _without_padding(view)
    if array is view and type(body) is not Fields:
        array = view.copy()
    _check_values(array)
    if type(body) is bytes and body.startswith(_FORTRAN_HEADER):
        return np.asfortranarray(array)
    return array


def _read_pending(raw: Pending, dtype: np.dtype[Any], shape: list[int]) -> np.ndarray[Any, Any]:
    """Return an array that owns its memory."""
    array = np.empty(shape[::-1], dtype, order="F") if raw.is_transposed else np.empty(shape, dtype)
    raw.read_into(array.reshape(-1, order="A").view(np.uint8).data)
    _check_values(array.T if raw.is_transposed else array)
    return array


def _without_padding(array: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    """Return the array itself or, if its dtype has padding, a copy with zeroed padding."""
    if array.dtype.names is None and array.dtype.char not in "gG":
        return array
    copy = np.zeros(array.shape, array.dtype)
    _copy_values(array, copy)
    return copy


def _copy_values(source: np.ndarray[Any, Any], target: np.ndarray[Any, Any]) -> None:
    """Copy each field separately, because NumPy may copy whole records including their padding."""
    if source.dtype.names is None and source.dtype.char in "gG" and np.finfo(np.longdouble).nmant == 63:
        parts = _x87_parts(source.dtype)
        source, target = source.view(parts), target.view(parts)
    if source.dtype.names is None:
        target[...] = source
    else:
        for name in source.dtype.names:
            _copy_values(source[name], target[name])


def _x87_parts(dtype: np.dtype[Any]) -> np.dtype[Any]:
    """Return a dtype for the bytes that an x87 long double uses: 10 of 12 or 16, twice for a complex."""
    halves = 1 if dtype.kind == "f" else 2
    size = dtype.itemsize // halves
    first = 0 if dtype.isnative == (sys.byteorder == "little") else size - 10
    offsets = [first + size * half for half in range(halves)]
    table: Any = {"names": ["a", "b"][:halves], "formats": ["V10"] * halves, "offsets": offsets}
    table["itemsize"] = dtype.itemsize
    parts: np.dtype[Any] = np.dtype(table)
    return parts


def _check_values(array: np.ndarray[Any, Any]) -> None:
    """Raise `ValueError` for invalid characters and bools, which NumPy itself cannot handle."""
    if array.dtype.names is not None:
        for name in array.dtype.names:
            _check_values(array[name])
    elif array.size and array.dtype.kind in "Ub":
        text = array.dtype.kind == "U"
        cells = np.ascontiguousarray(array).reshape(-1).view(f"{array.dtype.byteorder}u4" if text else "u1")
        if cells.max() > (0x10FFFF if text else 1):
            raise ValueError(
                f"an array of dtype {array.dtype} holds an invalid {'character' if text else 'bool'}"
            )


def encode_scalar(value: Any) -> bytes | Parts:
    """Return the body of a numpy scalar, which is that of a 0-d array."""
    array = np.asarray(value)
    if type(array[()]) is not type(value) or (array.dtype.kind in "SU" and array[()] != value):
        raise Refused(
            f"this numpy.{type(value).__name__} would change when serialized; use value.item() instead"
        )
    return encode_array(array)


def decode_scalar(body: bytes) -> Any:
    """Decode a NumPy scalar."""
    array = decode_array(body)
    if array.shape != ():
        raise ValueError("a stored numpy scalar must have the empty shape ()")
    return array[()]


def _dtype_text(dtype: np.dtype[Any]) -> Any:
    if dtype.hasobject:
        raise Refused(
            f"an array of dtype {dtype} holds Python objects, which cannot be serialized without pickle. "
            "Use value.tolist() instead, or convert the array to another dtype, for example with "
            "value.astype(float) or value.astype(str)"
        )
    try:
        text = dtype.str if dtype.names is None else _lists(dtype.descr)
        decoded = _read_dtype(text) if dtype.kind in _KINDS and dtype.itemsize > 0 else None
    except (ValueError, TypeError):
        decoded = None
    if decoded is None or decoded != dtype or type(decoded) is not type(dtype) or dtype.type is np.record:
        raise Refused(
            f"an array of dtype {dtype} cannot be serialized exactly; convert it to a standard dtype with "
            "value.astype(...). For a structured array, use numpy.lib.recfunctions.repack_fields(value)"
        )
    return text


def _lists(descr: Any) -> Any:
    return [_lists(part) for part in descr] if isinstance(descr, (list, tuple)) else descr


def _read_dtype(text: Any, level: int = 0) -> np.dtype[Any]:
    if type(text) is str:
        if _TEXT.fullmatch(text) is None:
            raise ValueError(f"unknown dtype {text[:40]!r}")
        dtype = np.dtype(text)
    elif type(text) is list and level < _MAX_NESTED:
        dtype = _read_struct(text, level)
    else:
        raise ValueError("expected a string or a list of fields for a dtype")
    if dtype.hasobject or dtype.kind not in _KINDS:
        raise ValueError(f"an array of dtype {dtype} cannot be decoded: it would hold Python objects")
    return dtype


def _read_struct(descr: list[Any], level: int) -> np.dtype[Any]:
    names, formats, offsets, titles, size = [], [], [], [], 0
    for field in descr:
        if type(field) is not list or not 2 <= len(field) <= 3:
            raise ValueError("expected [name, dtype] or [name, dtype, shape] for a dtype field")
        name, inner, shape = field if len(field) == 3 else (*field, ())
        title, name = name if type(name) is list and len(name) == 2 else (None, name)
        if type(name) is not str or not (title is None or type(title) is str):
            raise ValueError("expected a string for the name of a dtype field")
        if not isinstance(shape, (list, tuple)) or not all(type(n) is int and 0 < n < 2**31 for n in shape):
            raise ValueError("expected positive ints for the shape of a dtype field")
        dtype = _read_dtype(inner, level + 1)
        field_bytes = dtype.itemsize * math.prod(shape)
        if size + field_bytes >= 2**31:
            raise ValueError("a dtype must be smaller than 2 GiB")
        if name:
            names.append(name)
            formats.append(np.dtype((dtype, tuple(shape))) if shape else dtype)
            offsets.append(size)
            titles.append(title)
        size += field_bytes
    if len(names) > MAX_FIELDS:
        raise ValueError(f"a dtype cannot have more than {MAX_FIELDS} fields")
    table: Any = {"names": names, "formats": formats, "offsets": offsets, "itemsize": size}
    if any(title is not None for title in titles):
        table["titles"] = titles
    struct: np.dtype[Any] = np.dtype(table)
    return struct
