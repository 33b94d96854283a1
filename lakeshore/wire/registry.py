"""Finds the codec for a type or ext code: built in, for a package such as NumPy, or registered by the user.

Packing considers only packages that are already imported. Unpacking imports the package that a value needs.
"""

from __future__ import annotations

import functools
import gc
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from importlib import import_module
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.registry import package_of, packages
from lakeshore.base.locks import Lock
from lakeshore.errors import CodecError, UnpackError
from lakeshore.wire import codecs
from lakeshore.wire.large import Parts

USER_CODES = range(64, 128)
_Encoder = tuple[int, Callable[[Any], bytes | Parts]]

_LIBRARY_CODES = frozenset({1, 2, 3, 17, 19, 20, 21})
"""The codes that the format assigns to the types of libraries."""


class LibraryCodecs(NamedTuple):
    """Where to find the codecs of a library. Their modules may import it."""

    distribution: str
    module: str  # its ``encoder(kind)`` is like the one below
    decoders: Mapping[int, str]  # the module's function for each code
    columns: str = ""  # the module with ``encode_columns`` and ``decode_columns``, for large tables


CODECS: Final = Feature[LibraryCodecs]("codecs")
"""The codecs of each package."""
LOSSES: Final = Feature[Callable[[list[Any]], bool]]("codecs")
"""The functions that say whether a library's codec would lose state. See `loses_state`."""
_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
_CONTAINERS: Final = frozenset({list, tuple, dict, set, frozenset})


@dataclass(frozen=True)
class Codec:
    """Defines how a custom type is serialized. Pass it to `register`.

    Attributes
    ----------
    code : int
        The ext code, from 64 to 127. The submitter and the worker must use the same code for the type. It is
        stored with each value, so never change it.
    name : str
        The name used in error messages. A code can be registered again under the same name, so that a
        notebook cell can be rerun.
    match : type or callable
        The exact type to handle (subclasses do not match), or a predicate ``match(value) -> bool``.
    encode : callable
        ``encode(value) -> bytes``. It may call `pack`.
    decode : callable
        ``decode(bytes) -> value``. It must be safe for untrusted bytes, and may raise any exception.
    """

    code: int
    name: str
    match: type | Callable[[Any], bool]
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


_user: dict[int, Codec] = {}
_encoders: dict[type, _Encoder] = dict(codecs.ENCODERS)
_decoders: dict[int, Callable[[bytes], Any]] = dict(codecs.DECODERS)
_lock = Lock()


def register(codec: Codec) -> None:
    """Register a codec for a type that the wire format does not support.

    Register it in every process that packs or unpacks the type, including the workers.

    Parameters
    ----------
    codec : Codec
        The codec. It cannot override a built-in codec. If several registered codecs match a value, the most
        recently registered one is used.

    Raises
    ------
    CodecError
        If the code is not from 64 to 127, if a codec with a different name already uses it, or if `match`,
        `encode` or `decode` is not callable.

    Examples
    --------
    >>> from ipaddress import IPv4Address
    >>> register(Codec(64, "ipv4", IPv4Address, lambda address: address.packed, IPv4Address))
    >>> unpack(pack(IPv4Address("192.0.2.1")))
    IPv4Address('192.0.2.1')
    """
    global _user
    code = codec.code
    if type(code) is not int or code not in USER_CODES:
        raise CodecError(
            f"cannot register codec {codec.name!r}: expected a code from 64 to 127, got {code!r}."
        )
    if not (callable(codec.match) and callable(codec.encode) and callable(codec.decode)):
        raise CodecError(
            f"cannot register codec {codec.name!r}: its match, encode and decode attributes must be callable"
        )
    with _lock:
        known = _user.get(code)
        if known is not None and known.name != codec.name:
            raise CodecError(
                f"cannot register codec {codec.name!r} with code {code}, because codec {known.name!r} "
                "already uses that code. Choose another code from 64 to 127."
            )
        # Replace the dict, because other threads iterate over the old one without the lock.
        _user = {code: codec} | {other.code: other for other in _user.values() if other.code != code}


def encoder(kind: type) -> _Encoder | None:
    """Return ``(code, encode)`` of the built-in or package codec for exactly this type, or None."""
    known = _encoders.get(kind)
    if known is not None:
        return known
    package = package_of(getattr(kind, "__module__", ""))
    if package in sys.modules:
        for library in CODECS.for_module(package):
            codec: _Encoder | None = import_module(library.module).encoder(kind)
            if codec is not None:
                _encoders[kind] = codec
                return codec
    return None


def loses_state(value: object) -> bool:
    """Return whether a codec that accepts a part of a value would lose something, such as its device.

    The checks get all parts that are no built-in values, and each list or dict that occurs a second time.
    """
    checks = LOSSES.active()
    parts: list[Any] = []
    seen: set[int] = set()
    left: list[Any] = [value] if checks else []
    while left:
        each = left.pop()
        kind = type(each)
        if kind in _CONTAINERS and id(each) not in seen:
            seen.add(id(each))
            left += [item for item in gc.get_referents(each) if type(item) not in _SCALARS]
        elif kind is not tuple:
            parts.append(each)
    return any(check(parts) for check in checks)


@functools.cache
def _library_with(code: int) -> tuple[str, LibraryCodecs]:
    """Return the package that decodes a code, and its codecs. Later integrations are not loaded."""
    for package in packages():
        for library in CODECS.declared([package]):
            if code in library.decoders:
                return package, library
    raise UnpackError(f"cannot unpack a value with the type code {code}: its integration failed to load")


def column_codec(code: int) -> Any:
    """Return the module that stores the columns of the large tables with this code."""
    _, library = _library_with(code)
    return import_module(library.columns)


def user_encoder(value: object) -> Codec | None:
    """Return the registered codec for this value, or None. Exceptions from `match` propagate."""
    for codec in _user.values():
        match = codec.match
        if type(value) is match if isinstance(match, type) else match(value):
            return codec
    return None


def user_decoder(code: int) -> Codec | None:
    """Return the registered codec with this code, or None."""
    return _user.get(code)


def decoder(code: int) -> Callable[[bytes], Any] | None:
    """Return the built-in or package decoder for this code, importing its package. None if it is unknown.

    Raises
    ------
    UnpackError
        If the package is not installed.
    """
    if code in _decoders or code not in _LIBRARY_CODES:
        return _decoders.get(code)
    package, library = _library_with(code)
    try:
        decode: Callable[[bytes], Any] = getattr(import_module(library.module), library.decoders[code])
    except ImportError as error:
        pip = library.distribution
        raise UnpackError(
            f"cannot unpack a {package} value: {package} cannot be imported ({error}). Run: pip install {pip}"
        ) from error
    _decoders[code] = decode
    return decode
