"""Codec for Pillow still images (code 3), stored in a lossless file format.

The body is packed [format, file bytes]. For an image opened from a lossless file, the format name is
uppercase ("PNG"), and the image is unpacked as an image of that file format. For any other image the name is
lowercase ("png", "tiff"), and it is unpacked as a plain `PIL.Image.Image`. The pixels, mode, size and palette
are preserved.

An image's `info`, `format` and `filename` follow the file's own bytes, unless it was stored without them:
the packed values, their length in 4 bytes, and `_TRAILER_MARK`.
"""

from __future__ import annotations

import io
import numbers
import warnings
from collections.abc import Callable
from typing import Any

from PIL import Image, ImageFile

from lakeshore.errors import PackError
from lakeshore.wire.codecs import Refused, fields, plain_packb
from lakeshore.wire.values import pack, unpack

_LOSSLESS = ("PNG", "TIFF", "BMP", "PPM", "TGA", "GIF")
_READABLE = frozenset({*_LOSSLESS, "WEBP", "JPEG"})  # none of them runs another program
_EXACT_IN_PNG = frozenset({"1", "L", "RGB", "RGBA", "LA"})
_RATIO = 10_000  # the maximum compression ratio
_SLACK = 1024 * 1024
_TRAILER_MARK = b"lakeshore info"


def encoder(kind: type) -> tuple[int, Callable[[Any], bytes]] | None:
    """Return the codec for Pillow's image classes, or None."""
    if kind is Image.Image or (issubclass(kind, ImageFile.ImageFile) and kind.__module__.startswith("PIL.")):
        return 3, encode_image
    return None


def encode_image(value: Image.Image) -> bytes:
    """Return the body of a still image."""
    if getattr(value, "n_frames", 1) > 1:
        raise Refused(
            "images with several frames are not supported; use the bytes of the image file or a list of its "
            "frames instead"
        )
    value.load()
    if 0 in value.size:
        raise Refused(f"an empty image of size {value.size} cannot be saved; use None instead")
    is_lossless_file = value.format in _LOSSLESS and isinstance(value, ImageFile.ImageFile)
    for name in (value.format, "png", "tiff") if is_lossless_file else ("png", "tiff"):
        data = _save(value, str(name))
        if data is not None:
            return plain_packb([name, data + _trailer(value)])
    raise Refused(
        f"an image of mode {value.mode!r} and size {value.size} cannot be saved in a lossless format; use "
        "value.convert('RGB') or numpy.asarray(value) instead"
    )


def _save(value: Image.Image, name: str) -> bytes | None:
    """Encode the image in this format, or return None if it would not round-trip exactly."""
    file = io.BytesIO()
    try:
        with warnings.catch_warnings(action="ignore"):  # the comparison below finds all losses
            value.save(file, format=name)
        data = file.getvalue()
        if value.mode in _EXACT_IN_PNG and name == "png" and "transparency" not in value.info:
            _check_size(value, len(data))
            return data
        decoded = _open(name, data)
    except (OSError, ValueError, KeyError, TypeError):
        return None
    return data if _content(decoded) == _content(value) else None


def _trailer(value: Image.Image) -> bytes:
    filename = getattr(value, "filename", "")
    if not (value.info or value.format):
        return b""
    try:
        packed = pack([_plain(value.info), value.format, filename])
    except PackError as error:
        raise Refused(f"the image's info cannot be sent ({error}); remove that entry") from None
    return packed + len(packed).to_bytes(4, "big") + _TRAILER_MARK


def _plain(item: Any) -> Any:
    """Convert Pillow's own classes in an `info`, which are its rational numbers and its iTXt strings."""
    if type(item) is dict:
        return {_plain(key): _plain(each) for key, each in item.items()}
    if type(item) in (tuple, list):
        return type(item)(map(_plain, item))
    if type(item).__module__.startswith("PIL."):
        if isinstance(item, numbers.Rational):
            return float(item)
        if isinstance(item, str):
            return str(item)
    return item


def _content(image: Image.Image) -> tuple[Any, ...]:
    palette = (image.palette.mode, image.getpalette()) if image.palette else None
    return image.mode, image.size, palette, image.info.get("transparency"), image.tobytes()


def decode_image(body: bytes) -> Image.Image:
    """Decode an image and load its pixels."""
    name, data = fields(body, 2, "an image")
    if type(name) is not str or name.upper() not in _READABLE or type(data) is not bytes:
        raise ValueError(
            "a stored image is malformed: its format is not supported, or its data is not a bytes object"
        )
    if not data.endswith(_TRAILER_MARK):
        return _open(name, data)
    data = data.removesuffix(_TRAILER_MARK)
    start = len(data) - 4 - int.from_bytes(data[-4:], "big")
    info, format, filename = unpack(data[start:-4])
    if type(info) is not dict:
        raise ValueError("a stored image is malformed: its info is not a dict")
    image = _open(name, data[:start])
    image.info = info
    image.format = format
    if filename:
        vars(image)["filename"] = filename  # only the classes of image files declare it
    return image


def _open(name: str, data: bytes) -> Image.Image:
    with warnings.catch_warnings(action="error", category=Image.DecompressionBombWarning):
        image = Image.open(io.BytesIO(data), formats=[name.upper()])
        _check_size(image, len(data))
        image.load()
    if name.isupper():
        return image
    plain = image.copy()
    plain.info = {key: value for key, value in plain.info.items() if key == "transparency"}
    return plain


def _check_size(image: Image.Image, file_bytes: int) -> None:
    width, height = image.size
    if width * height * 4 > file_bytes * _RATIO + _SLACK:
        raise ValueError(
            f"the image may be a decompression bomb: it declares {width}x{height} pixels, but its file has "
            f"only {file_bytes} bytes"
        )
