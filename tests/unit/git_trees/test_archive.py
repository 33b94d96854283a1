"""Packing and unpacking code, malformed archives, and the folders of unpacked code."""

import gzip
import io
import os
import re
import signal
import stat
import subprocess
import sys
import tarfile
import threading
import zlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from lakeshore.shipping.git_trees import archive, mount
from lakeshore.shipping.git_trees.archive import ArchiveRefused, Bounds, Entry, pack, unpack, verify


def packed(*entries):
    out = io.BytesIO()
    pack(entries, out)
    return out.getvalue()


def file(path, data=b"x = 1\n", *, executable=False):
    return Entry(path, len(data), [data], executable)


def opened(data, into, **bounds):
    into.mkdir(exist_ok=True)
    return unpack(io.BytesIO(data), into, Bounds(**bounds))


def tree(folder):
    return {p.relative_to(folder).as_posix(): p.read_bytes() for p in folder.rglob("*") if p.is_file()}


part = st.text(st.characters(codec="utf-8", exclude_categories=("Cs", "Cc")), min_size=1, max_size=40)
path = st.lists(part, min_size=1, max_size=4).map("/".join)


@pytest.mark.slow
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.dictionaries(path, st.tuples(st.binary(max_size=2000), st.booleans()), max_size=8))
def test_packed_files_are_unpacked(tmp_path_factory, files):
    seen = archive.Names()
    sound = {name: each for name, each in sorted(files.items()) if seen.add(name) is None}
    data = packed(*(file(name, content, executable=x) for name, (content, x) in sound.items()))
    into = tmp_path_factory.mktemp("out")
    assert opened(data, into) == len(sound)
    assert tree(into) == {name: content for name, (content, _) in sound.items()}
    for name, (_, executable) in sound.items():
        assert bool((into / name).stat().st_mode & 0o100) == executable


def test_an_archive_is_reproducible_and_readable_by_tarfile(tmp_path):
    long = "d" * 200 + "/" + "é" * 100 + ".py"
    entries = (file("a.py"), Entry("empty", folder=True), file(long, b"y"), file("bin/run", executable=True))
    data = packed(*entries)
    assert data == packed(*entries)
    with tarfile.open(fileobj=io.BytesIO(data), mode="r:gz") as archive:
        assert [(m.name, m.size, m.mode, m.mtime, m.uid) for m in archive] == [
            ("a.py", 6, 0o644, 0, 0),
            ("empty", 0, 0o755, 0, 0),
            (long, 1, 0o644, 0, 0),
            ("bin/run", 6, 0o755, 0, 0),
        ]
    assert opened(data, tmp_path / "out") == 4
    assert (tmp_path / "out/empty").is_dir()


def test_a_file_that_changes_while_it_is_packed_is_refused():
    with pytest.raises(ValueError, match="'a' changed"):
        packed(Entry("a", 3, [b"four"]))


def test_archives_of_git_and_tar_are_unpacked(tmp_path):
    for form in (tarfile.USTAR_FORMAT, tarfile.GNU_FORMAT, tarfile.PAX_FORMAT):
        out = io.BytesIO()
        with tarfile.open(fileobj=out, mode="w:gz", format=form) as archive:
            archive.pax_headers = {"comment": "f" * 40} if form == tarfile.PAX_FORMAT else {}
            for name in ("pkg/__init__.py", "p" * 120 + "/" + "n" * 60):
                info = tarfile.TarInfo(name)
                info.size = 1
                archive.addfile(info, io.BytesIO(b"1"))
        into = tmp_path / str(form)
        assert opened(out.getvalue(), into) == 2
        assert set(tree(into)) == {"pkg/__init__.py", "p" * 120 + "/" + "n" * 60}


def test_special_mode_bits_are_removed(tmp_path):
    data = crafted(lambda info: setattr(info, "mode", 0o7777))
    opened(data, tmp_path / "out")
    mode = stat.S_IMODE((tmp_path / "out/a.py").stat().st_mode)
    assert mode & 0o7022 == 0


def crafted(change, name="a.py", **headers):
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w:gz", format=tarfile.PAX_FORMAT) as archive:
        info = tarfile.TarInfo(name)
        info.size = 1
        info.pax_headers = headers
        change(info)
        archive.addfile(info, io.BytesIO(b"1" * 512))
    return out.getvalue()


def kind(type_, link=""):
    def change(info):
        info.type, info.linkname, info.size = type_, link, 0

    return crafted(change)


NAMES = [
    "/etc/passwd", "//host/x", "../up.py", "a/../../up.py", "a/./b", "./a", "a//b", "a\\b.py", "..\\up.py",
    "C:/x.py", "c:x.py", "a:stream", "nul", "a/CON.py", "aux.tar.gz", "com1", "LPT9.txt", "COM¹", "a.py.",
    "a.py ", "dir./a.py", "dir /a.py", "a\nb.py", "a\x7fb", ".git/config", "x/.GIT/hooks/post-checkout",
    ".g\u200cit/x", "x/.GIT\ufeff/x", ".\u200d./a", "\u2060/a", "a.\u00ad", "nu\u034fl.py", "a\x85b.py",
    "n" * 256, "/".join(["d"] * 600), "",
]  # fmt: skip


@pytest.mark.parametrize("name", NAMES)
def test_an_unsafe_name_refuses_the_whole_archive(name, tmp_path):
    with pytest.raises(ArchiveRefused):
        opened(packed(file("good.py"), file(name), file("z.py")), tmp_path / "out")
    assert [p for p in tmp_path.rglob("*") if p.name not in ("out", "good.py")] == []


def test_invisible_characters_are_allowed_in_a_unique_name(tmp_path):
    names = ["\u2764\ufe0f.txt", "\U0001f468\u200d\U0001f469.py", "\u0646\u200c\u0627.py"]
    opened(packed(*map(file, names)), tmp_path / "out")
    assert sorted(tree(tmp_path / "out")) == sorted(names)


@pytest.mark.parametrize(
    "pair",
    [
        ("a.py", "A.py"),
        ("pkg/x.py", "PKG/y.py"),
        ("stra\u00dfe", "STRASSE"),
        ("caf\u00e9", "cafe\u0301"),
        ("\ufb01le", "file"),
        ("a\u200cb.py", "ab.py"),
        ("\u2764\ufe0f.txt", "\u2764.txt"),
        ("a.py", "a.py"),
        ("a", "a/b"),
        ("a/b", "a"),
    ],
)
def test_two_names_for_one_file_refuse_the_archive(pair, tmp_path):
    with pytest.raises(ArchiveRefused, match=f"{re.escape(repr(pair[1]))} .*(collides|twice|directory)"):
        opened(packed(*map(file, pair)), tmp_path / "out")


HOSTILE = {
    "a symbolic link": lambda: kind(tarfile.SYMTYPE, "/etc"),
    "a hard link": lambda: kind(tarfile.LNKTYPE, "/etc/passwd"),
    "a character device": lambda: kind(tarfile.CHRTYPE),
    "a block device": lambda: kind(tarfile.BLKTYPE),
    "a pipe": lambda: kind(tarfile.FIFOTYPE),
    "a contiguous file": lambda: kind(tarfile.CONTTYPE),
    "a sparse file": lambda: kind(tarfile.GNUTYPE_SPARSE),
    "a vendor's type": lambda: kind(b"V"),
    "a volume": lambda: kind(b"M"),
    "pax: another size": lambda: crafted(lambda i: None, size="0"),
    "pax: a link's path": lambda: crafted(lambda i: None, linkpath="/etc/passwd"),
    "pax: another charset": lambda: crafted(lambda i: None, hdrcharset="BINARY"),
    "pax: sparse 0.1": lambda: crafted(lambda i: None, **{"GNU.sparse.map": "0,1", "GNU.sparse.size": "9"}),
    "pax: sparse 1.0": lambda: crafted(lambda i: None, **{"GNU.sparse.major": "1", "GNU.sparse.name": "x"}),
    "pax: climbs": lambda: crafted(lambda i: None, path="../../up.py"),
    "pax: an endless header": lambda: crafted(lambda i: None, path="p" * 100_000),
    "a folder with content": lambda: crafted(lambda i: setattr(i, "type", tarfile.DIRTYPE)),
    "no gzip": lambda: b"PK\x03\x04" + bytes(100),
    "nothing": lambda: b"",
    "an empty gzip": lambda: gzip.compress(b""),
    "no tar": lambda: gzip.compress(os.urandom(4096)),
    "no end": lambda: gzip.compress(gzip.decompress(packed(file("a.py")))[:-1024]),
    "data behind the end": lambda: gzip.compress(gzip.decompress(packed(file("a.py"))) + b"x" * 512),
    "data behind the gzip": lambda: packed(file("a.py")) + b"trailing",
    "a second gzip": lambda: packed(file("a.py")) * 2,
    "an old tar": lambda: gzip.compress(no_magic()),
    "a wrong checksum": lambda: gzip.compress(broken_header()),
    "a hidden second name": lambda: gzip.compress(rewritten(4, b"\0evil")),
    "a hidden second directory": lambda: gzip.compress(rewritten(345, b"d\0evil")),
    "a name that is not UTF-8": lambda: gzip.compress(rewritten(0, b"\xff")),
    "a size in base 256": lambda: gzip.compress(rewritten(124, b"\x80" + bytes(10) + b"\x01")),
    "a negative mode": lambda: gzip.compress(rewritten(100, b"-")),
    "a negative size": lambda: gzip.compress(rewritten(124, b"-0000000001\0")),
    "data in the padding": lambda: gzip.compress(padded()),
}


def plain():
    return bytearray(gzip.decompress(packed(file("a.py"))))


def no_magic():
    return rewritten(257, bytes(8))


def broken_header():
    data = plain()
    data[0] ^= 1
    return bytes(data)


def padded():
    data = plain()
    data[512 + 100] = 1
    return bytes(data)


def rewritten(at, field):
    data = plain()
    data[at : at + len(field)] = field
    data[148:156] = b" " * 8
    data[148:156] = b"%06o\0 " % sum(data[:512])
    return bytes(data)


@pytest.mark.parametrize("what", HOSTILE)
def test_a_malformed_archive_is_refused(what, tmp_path):
    with pytest.raises(ArchiveRefused):
        opened(HOSTILE[what](), tmp_path / "out")
    assert not [p for p in tmp_path.rglob("*") if p.is_symlink() or p.name in ("passwd", "up.py", "evil")]


@pytest.mark.slow
def test_a_compression_bomb_is_refused(tmp_path):
    zeros = packed(Entry("zeros", 32 << 20, (bytes(1 << 20) for _ in range(32))))
    assert len(zeros) < 100_000
    with pytest.raises(ArchiveRefused, match="200 times"):
        opened(zeros, tmp_path / "ratio")
    with pytest.raises(ArchiveRefused, match="1,000,000 bytes"):
        opened(zeros, tmp_path / "size", bytes=1_000_000)
    assert sum(p.stat().st_size for p in tmp_path.rglob("*")) < 40 << 20


def test_too_many_files_or_folders_are_refused(tmp_path):
    with pytest.raises(ArchiveRefused, match="50 files"):
        opened(packed(*(file(f"f{n}", b"") for n in range(51))), tmp_path / "files", files=50)
    with pytest.raises(ArchiveRefused, match="50 files"):
        opened(packed(file("/".join("d" * 60))), tmp_path / "folders", files=50)


@pytest.mark.slow
@settings(max_examples=150, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.integers(0, 10_000), st.integers(1, 255), st.booleans())
def test_a_damaged_archive_writes_nothing_outside_its_folder(tmp_path_factory, at, flip, inside):
    data = bytearray(packed(file("a/b.py", b"z" * 700), file("c.py")))
    if inside:
        raw = bytearray(zlib.decompress(bytes(data), 31))
        raw[at % len(raw)] ^= flip
        data = bytearray(gzip.compress(raw))
    else:
        data[at % len(data)] ^= flip
    base = tmp_path_factory.mktemp("flip")
    try:
        opened(bytes(data), base / "out")
    except ArchiveRefused:
        pass
    assert [p.name for p in base.iterdir()] == ["out"]


@settings(max_examples=50, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.integers(0, 4000))
def test_an_incomplete_archive_is_refused(tmp_path_factory, at):
    data = packed(file("a/b.py", os.urandom(700)), file("c.py"))
    with pytest.raises(ArchiveRefused):
        opened(data[: at % len(data)], tmp_path_factory.mktemp("cut"))


def test_the_digest_is_checked_before_anything_is_unpacked(tmp_path):
    data = packed(file("a.py"))
    with pytest.raises(ArchiveRefused, match=f"sha256:{'0' * 64}.*{digest_of(data)}"):
        mount.cache_folder_of(tmp_path, "sha256:" + "0" * 64, lambda out: out.write(data))
    assert list((tmp_path / "code").iterdir()) == []


@pytest.mark.parametrize(
    "digest", [None, "", "0" * 64, "sha256:../../x", "sha256:" + "A" * 64, "md5:" + "0" * 32]
)
def test_a_malformed_digest_is_refused(digest, tmp_path):
    with pytest.raises(ArchiveRefused, match=f"digest.*{re.escape(repr(digest))}"):
        mount.cache_folder_of(tmp_path, digest, lambda out: None)
    assert list(tmp_path.iterdir()) == []


def digest_of(data):
    out = io.BytesIO(data)
    import hashlib

    digest = "sha256:" + hashlib.sha256(out.getvalue()).hexdigest()
    verify(out, digest)
    return digest


def test_code_is_unpacked_once_into_a_folder_named_by_its_digest(tmp_path):
    data = packed(file("pkg/a.py"))
    fetches = []

    def fetch(out):
        fetches.append(1)
        out.write(data)

    first = mount.cache_folder_of(tmp_path, digest_of(data), fetch)
    assert mount.cache_folder_of(tmp_path, digest_of(data), fetch) == first
    assert first.name == digest_of(data).removeprefix("sha256:")
    assert len(fetches) == 1
    assert stat.S_IMODE((tmp_path / "code").stat().st_mode) == 0o700
    assert [p.name for p in (tmp_path / "code").iterdir()] == [first.name]


def test_a_refused_archive_leaves_nothing(tmp_path):
    data = packed(file("good.py"), file("../up.py"))
    with pytest.raises(ArchiveRefused):
        mount.cache_folder_of(tmp_path, digest_of(data), lambda out: out.write(data))
    assert list((tmp_path / "code").iterdir()) == []


def test_threads_that_need_the_same_code_share_one_folder(tmp_path):
    data = packed(*(file(f"f{n}.py") for n in range(50)))
    digest, start = digest_of(data), threading.Barrier(6)

    def folder_of(_):
        start.wait()
        return mount.cache_folder_of(tmp_path, digest, lambda out: out.write(data))

    with ThreadPoolExecutor(6) as pool:
        (folder,) = set(pool.map(folder_of, range(6)))
    assert [p.name for p in (tmp_path / "code").iterdir()] == [folder.name]
    assert len(tree(folder)) == 50


_KILLED = """
import io, os, signal, sys
from lakeshore.shipping.git_trees import archive, mount
from pathlib import Path
data = Path(sys.argv[2]).read_bytes()
whole = archive._write
def write(stream, target, member):
    whole(stream, target, member)
    if member.path == "f20.py":
        os.kill(os.getpid(), signal.SIGKILL)
archive._write = write
mount.cache_folder_of(Path(sys.argv[1]), sys.argv[3], lambda out: out.write(data))
"""


def test_partial_code_of_a_killed_process_is_not_used_and_deleted_after_a_day(tmp_path):
    data = packed(*(file(f"f{n}.py") for n in range(50)))
    (tmp_path / "archive").write_bytes(data)
    done = subprocess.run(
        [sys.executable, "-c", _KILLED, str(tmp_path / "home"), str(tmp_path / "archive"), digest_of(data)]
    )
    assert done.returncode == -signal.SIGKILL
    (partial,) = (tmp_path / "home/code").iterdir()
    assert partial.name.startswith("unpacking-")
    folder = mount.cache_folder_of(tmp_path / "home", digest_of(data), lambda out: out.write(data))
    assert len(tree(folder)) == 50
    os.utime(partial, (1, 1))
    os.utime(folder, (1, 1))
    other = packed(file("other.py"))
    current = mount.cache_folder_of(tmp_path / "home", digest_of(other), lambda out: out.write(other))
    assert [p.name for p in (tmp_path / "home/code").iterdir()] == [current.name]
