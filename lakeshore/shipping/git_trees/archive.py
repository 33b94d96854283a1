"""Pack files into a gzipped tar archive, and unpack such an archive safely.

The same files produce the same bytes on every machine. Anyone who can submit a job can send an archive, so an
archive is rejected if it contains anything but regular files and directories, names that collide on some
file system, or too much data.

`tarfile` only decodes single headers here. A `TarFile` accepts truncated archives and hidden data, reads
extended headers of any size, and writes long names differently, which would change the digests.
"""

from __future__ import annotations

import hashlib
import os
import re
import tarfile
import unicodedata
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

from lakeshore.base.posix import NO_FOLLOW
from lakeshore.errors import TransportError

BLOCK: Final = 512
_NAME_BYTES: Final = 100


@dataclass(frozen=True, slots=True)
class Entry:
    """A file or directory in an archive. `path` is relative and uses ``/``; `parts` total `size` bytes."""

    path: str
    size: int = 0
    parts: Iterable[bytes] = ()
    executable: bool = False
    folder: bool = False


@dataclass(frozen=True, slots=True)
class Packed:
    """The digest (``"sha256:<hex>"``), size and uncompressed size of an archive that has been written."""

    digest: str
    size_bytes: int
    unpacked_bytes: int


def pack(entries: Iterable[Entry], into: BinaryIO, *, level: int = 6) -> Packed:
    """Write an archive of `entries`, in order. Raise `ValueError` if an entry's size is wrong."""
    compressor = zlib.compressobj(level, zlib.DEFLATED, 31)
    digest = hashlib.sha256()
    size = 0
    unpacked = 0
    for block in _tar(entries):
        unpacked += len(block)
        data = compressor.compress(block)
        if data:
            digest.update(data)
            size += into.write(data)
    data = compressor.flush()
    digest.update(data)
    size += into.write(data)
    return Packed(f"sha256:{digest.hexdigest()}", size, unpacked)


def _tar(entries: Iterable[Entry]) -> Iterator[bytes]:
    for entry in entries:
        name = entry.path.encode()
        if len(name) > _NAME_BYTES - 1:
            record = _record(b"path", name)
            yield _header(b"long", len(record), b"x", 0o644)
            yield record + _padding(len(record))
            name = name[: _NAME_BYTES - 1]
        kind = b"5" if entry.folder else b"0"
        yield _header(name, entry.size, kind, _mode_of(entry))
        written = 0
        for part in entry.parts:
            written += len(part)
            yield part
        if written != entry.size:
            raise ValueError(
                f"the file {entry.path!r} changed while it was being read ({entry.size:,} -> {written:,} "
                "bytes)"
            )
        yield _padding(written)
    yield bytes(2 * BLOCK)


def _mode_of(entry: Entry) -> int:
    if entry.folder or entry.executable:
        return 0o755
    return 0o644


def _padding(size: int) -> bytes:
    return bytes(-size % BLOCK)


def _record(name: bytes, value: bytes) -> bytes:
    """Return a pax record. Its length field includes its own digits."""
    tail = b" " + name + b"=" + value + b"\n"
    size = len(tail)
    while len(str(size)) + len(tail) != size:
        size = len(str(size)) + len(tail)
    return str(size).encode() + tail


def _header(name: bytes, size: int, kind: bytes, mode: int) -> bytes:
    if size >= 8**11:
        raise ValueError(f"the file {name!r} is too large for a tar archive ({size:,} bytes)")
    head = b"".join(
        (
            name.ljust(_NAME_BYTES, b"\0"),
            b"%07o\0" % mode,
            b"%07o\0" % 0,
            b"%07o\0" % 0,
            b"%011o\0" % size,
            b"%011o\0" % 0,
            b" " * 8,
            kind,
            bytes(100),
            b"ustar\x0000",
        )
    ).ljust(BLOCK, b"\0")
    return head[:148] + b"%06o\0 " % sum(head) + head[156:]


_READ: Final = 256 * 1024
_EXTRA_BYTES: Final = 64 * 1024
_KINDS: Final = {
    b"1": "a hard link",
    b"2": "a symbolic link",
    b"3": "a device",
    b"4": "a device",
    b"6": "a pipe",
    b"7": "a reserved file",
    b"S": "a sparse file",
    b"K": "a long link",
    b"M": "a part of another archive",
    b"D": "a directory dump",
}
_ENCODING: Final = ("utf-8", "surrogateescape")
"""How names are decoded. `fault` rejects those that are not valid."""
_OCTAL: Final = re.compile(rb" *[0-7]+[ \0]*")
_DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")


class ArchiveRefused(TransportError):
    """A code archive is corrupt, does not match its digest, or contains something unsafe to unpack."""

    code = "archive_refused"


@dataclass(frozen=True, slots=True)
class Bounds:
    """The maximum number of entries and bytes that an archive may unpack to.

    Above `ratio_from` unpacked bytes, the compression ratio must also not exceed `ratio`.
    """

    files: int = 100_000
    bytes: int = 1 << 30
    ratio: int = 200
    ratio_from: int = 16 << 20


BOUNDS: Final = Bounds()


def check_digest(digest: object) -> str:
    """Validate a ``"sha256:<hex>"`` digest, and return its hexadecimal part."""
    if not isinstance(digest, str) or not _DIGEST.fullmatch(digest):
        raise ArchiveRefused(
            "the digest of the code archive is invalid: expected 'sha256:' followed by 64 hexadecimal "
            f"digits, got {digest!r:.100}"
        )
    return digest.removeprefix("sha256:")


def verify(archive: BinaryIO, digest: str) -> None:
    """Check that a file has the given digest, and rewind it."""
    expected = check_digest(digest)
    actual = hashlib.file_digest(cast("Any", archive), "sha256").hexdigest()
    archive.seek(0)
    if actual != expected:
        raise ArchiveRefused(
            f"the code archive differs from the one that was submitted: expected the digest "
            f"sha256:{expected}, got sha256:{actual}. Submit the job again."
        )


def unpack(archive: BinaryIO, into: Path, bounds: Bounds = BOUNDS) -> int:
    """Unpack an archive into an empty directory, and return the number of entries.

    Raises
    ------
    ArchiveRefused
        At the first entry that is not safe to unpack. The caller must remove what has been unpacked so far.
    """
    stream = _Stream(archive, bounds)
    names = Names()
    files = 0
    folders: set[Path] = {into}
    for member in _members(stream):
        path = member.path
        if member.folder:
            path = path.removesuffix("/")
        invalid = names.add(path, folder=member.folder)
        if invalid is not None:
            raise _rejected(f"the name {path!r:.200} {invalid}")
        files += 1
        target = into / path
        _make_folders(target if member.folder else target.parent, folders)
        if files + len(folders) > bounds.files:
            raise _rejected(f"it contains more than {bounds.files:,} files and directories")
        if not member.folder:
            _write(stream, target, member)
    return files


def _make_folders(folder: Path, folders: set[Path]) -> None:
    if folder not in folders:
        _make_folders(folder.parent, folders)
        folder.mkdir(mode=0o755)
        folders.add(folder)


def _write(stream: _Stream, target: Path, member: Entry) -> None:
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | NO_FOLLOW
    descriptor = os.open(target, flags, _mode_of(member))
    with os.fdopen(descriptor, "wb") as file:
        for start in range(0, member.size, _READ):
            file.write(stream.read(min(member.size - start, _READ)))
    stream.skip(-member.size % BLOCK)


def _members(stream: _Stream) -> Iterator[Entry]:
    """Yield the entries without their `parts`. The caller must read each entry's data from the stream."""
    long_name: bytes | None = None
    while True:
        header = stream.read(BLOCK)
        if not any(header):
            if long_name is not None:
                raise _damaged("a tar header with a long file name is not followed by a file")
            stream.read_end()
            return
        info = _read_header(header)
        if info.type in (tarfile.XHDTYPE, tarfile.XGLTYPE, tarfile.GNUTYPE_LONGNAME):
            if info.size > _EXTRA_BYTES:
                raise _rejected(f"an extended header is too large ({info.size:,} bytes)")
            extra = stream.read(info.size)
            stream.skip(-info.size % BLOCK)
            if info.type == tarfile.XGLTYPE:
                _records(extra, {b"comment"})
                continue
            if long_name is not None:
                raise _damaged("the tar headers specify more than one name for the same file")
            if info.type == tarfile.GNUTYPE_LONGNAME:  # GNU tar stores the name itself instead of pax records
                long_name = extra.rstrip(b"\0")
            else:
                long_name = _records(extra, {b"path", b"mtime"}).get(b"path")
            if long_name is not None and not 0 < len(long_name) <= PATH_BYTES + 1:
                raise _rejected("a file name is empty or too long")
            continue
        if info.type not in (tarfile.REGTYPE, tarfile.AREGTYPE, tarfile.DIRTYPE):
            what = _KINDS.get(info.type, f"an entry of type {info.type!r}")
            raise _rejected(
                f"{info.name!r:.200} is {what}, but only regular files and directories are allowed"
            )
        path = long_name.decode(*_ENCODING) if long_name else info.name
        long_name = None
        if info.isdir() and info.size:
            raise _damaged(f"the entry {path!r:.200} is a directory, but its size is not zero")
        yield Entry(path, info.size, executable=bool(info.mode & 0o100), folder=info.isdir())


def _read_header(header: bytes) -> tarfile.TarInfo:
    """Decode a tar header, and reject the forms that other programs might read differently."""
    name, prefix = header[:_NAME_BYTES], header[345:500]
    is_gnu = header[257:265] == tarfile.GNU_MAGIC and not any(prefix)  # that format has no prefix
    if not is_gnu and header[257:263] != b"ustar\0":
        raise _damaged("a tar header is missing")
    if any(b"\0" in field.rstrip(b"\0") for field in (name, prefix)):
        raise _damaged("a file name in a tar header is followed by unexpected data")
    mode, size = header[100:108], header[124:136]
    if not (_OCTAL.fullmatch(mode) and _OCTAL.fullmatch(size)):  # `tarfile` accepts negative numbers
        raise _damaged("a number in a tar header is invalid or too large")
    try:
        return tarfile.TarInfo.frombuf(header, *_ENCODING)
    except tarfile.HeaderError:
        raise _damaged("a tar header has an incorrect checksum or an invalid number") from None


def _records(extra: bytes, allowed: set[bytes]) -> dict[bytes, bytes]:
    """Parse pax records, and reject those that are not `allowed`, such as the records of a sparse file."""
    records: dict[bytes, bytes] = {}
    while extra:
        size, space, _ = extra.partition(b" ")
        if not (space and size.isdigit() and len(size) < 7):
            raise _damaged("an extended tar header is invalid")
        end = int(size)
        record = extra[len(size) + 1 : end]
        name, equals, value = record[:-1].partition(b"=")
        if end > len(extra) or not record.endswith(b"\n") or not equals or name in records:
            raise _damaged("an extended tar header is invalid")
        if name not in allowed or b"\0" in value:
            raise _rejected(f"the extended header {name!r:.100} is not allowed")
        records[name] = value
        extra = extra[end:]
    return records


def _rejected(reason: str) -> ArchiveRefused:
    return ArchiveRefused(f"the code archive was rejected: {reason}")


def _damaged(fault: str) -> ArchiveRefused:
    return _rejected(f"it is corrupt ({fault})")


class _Stream:
    """Reads the decompressed data of a gzip file, and enforces the size limits."""

    def __init__(self, archive: BinaryIO, bounds: Bounds) -> None:
        self._archive = archive
        self._bounds = bounds
        self._decompressor = zlib.decompressobj(31)
        self._buffer = bytearray()
        self._packed = 0
        self._unpacked = 0

    def read(self, size: int) -> bytes:
        """Return exactly `size` bytes."""
        while len(self._buffer) < size:
            if not self._fill():
                raise _damaged("unexpected end of data")
        part = bytes(self._buffer[:size])
        del self._buffer[:size]
        return part

    def skip(self, size: int) -> None:
        """Read padding, which must be all NUL."""
        if any(self.read(size)):
            raise _damaged("the padding after an entry contains non-zero bytes")

    def read_end(self) -> None:
        """Read the rest, which must be all NUL."""
        more = True
        while more:
            if any(self._buffer):
                raise _damaged("there is data after the end of the archive")
            self._buffer.clear()
            more = self._fill()

    def _fill(self) -> bool:
        """Decompress more data into the buffer. Return False at the end of the file."""
        packed = self._decompressor.unconsumed_tail
        if not packed:
            if self._decompressor.eof:
                if self._decompressor.unused_data or self._archive.read(1):
                    raise _damaged("there is data after the end of the archive")
                return False
            packed = self._archive.read(_READ)
            self._packed += len(packed)
            if not packed:
                raise _damaged("unexpected end of data")
        try:
            data = self._decompressor.decompress(packed, _READ)
        except zlib.error:
            raise _damaged("the gzip data or its checksum is invalid") from None
        self._unpacked += len(data)
        bounds = self._bounds
        if self._unpacked > bounds.bytes:
            raise _rejected(f"it unpacks to more than {bounds.bytes:,} bytes")
        if self._unpacked > bounds.ratio_from and self._unpacked > bounds.ratio * self._packed:
            raise _rejected(f"it unpacks to more than {bounds.ratio} times its compressed size")
        self._buffer += data
        return True


PATH_BYTES: Final = 1024
PART_BYTES: Final = 255
_RESERVED: Final = re.compile(r"(con|prn|aux|nul|conin\$|conout\$|com[0-9¹²³]|lpt[0-9¹²³])", re.IGNORECASE)
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_INVISIBLE: Final = re.compile(
    "[\u00ad\u034f\u061c\u115f\u1160\u17b4\u17b5\u180b-\u180f\u200b-\u200f\u202a-\u202e\u2060-\u206f\u3164"
    "\ufe00-\ufe0f\ufeff\uffa0\ufff0-\ufff8\U0001bca0-\U0001bca3\U0001d173-\U0001d17a\U000e0000-\U000e0fff]"
)
"""Unicode's Default_Ignorable_Code_Point; some file systems ignore these characters in names."""


def fault(path: str) -> str | None:
    """Return why `path` is not allowed in an archive, or None if it is a safe name on every platform."""
    if not path:
        return "is empty"
    if _CONTROL.search(path):
        return "contains a NUL or control character"
    if "\\" in path:
        return "contains a backslash"
    if ":" in path:
        return "contains a colon, which marks a drive letter on Windows"
    if path.startswith("/"):
        return "is absolute"
    try:
        size = len(path.encode())
    except UnicodeEncodeError:
        return "is not valid UTF-8"
    if size > PATH_BYTES:
        return f"is longer than {PATH_BYTES} bytes"
    for name in path.split("/"):
        part = _INVISIBLE.sub("", name)
        if part in ("", ".", ".."):
            return f"has the path component {name!r}"
        if len(name.encode()) > PART_BYTES:
            return f"has a path component longer than {PART_BYTES} bytes"
        if part[-1] in ". ":
            return "has a path component that ends in a dot or a space"
        if _RESERVED.fullmatch(part.partition(".")[0].rstrip(" ")):
            return f"has the path component {name!r}, which is a device name on Windows"
        if part.casefold() == ".git":
            return f"has the path component {name!r}, which is reserved for git"
    return None


class Names:
    """Collects the names in one archive, and detects names that would collide on some file system."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[str, bool]] = {}
        self._files: set[str] = set()

    def add(self, path: str, *, folder: bool = False) -> str | None:
        """Add a file or directory and its parents. Return why it is not allowed in the archive, or None."""
        invalid = fault(path)
        if invalid is not None:
            return invalid
        parts = path.split("/")
        for end in range(1, len(parts) + 1):
            name = "/".join(parts[:end])
            last = end == len(parts)
            is_folder = folder or not last
            known = self._known.setdefault(_folded(name), (name, is_folder))
            if known[0] != name:
                return f"collides with {known[0]!r} on file systems that ignore case or Unicode normalization"
            if known[1] != is_folder:
                return "is both a file and a directory"
            if last and not folder:
                if name in self._files:
                    return "appears twice"
                self._files.add(name)
        return None


def _folded(name: str) -> str:
    name = _INVISIBLE.sub("", name)
    return unicodedata.normalize("NFKC", unicodedata.normalize("NFKC", name).casefold())
