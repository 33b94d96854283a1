"""Files and code over a connection that is cut: uploads and downloads resume."""

import hashlib
import io
import os
import random
import shutil
import socket
import subprocess
import threading
from contextlib import closing

import pytest

from lakeshore import Dispatch, HttpDispatch
from lakeshore.cli.app import run
from lakeshore.errors import DispatchError, PlaneUnavailable, TransportError
from lakeshore.planes.files import fetch
from lakeshore.planes.http import files
from lakeshore.server import Options, create_app
from lakeshore.server import files as server_files
from lakeshore.server.run import background

DATA = random.Random(7).randbytes(400_000)


class Line:
    """A TCP proxy. `cuts` lists the directions and byte counts at which it drops connections."""

    def __init__(self, port):
        self._port = port
        self.cuts = []
        self.sent = 0
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._open = [self._listener]
        self._threads = []
        self._start(self._accept)

    @property
    def url(self):
        return f"http://127.0.0.1:{self._listener.getsockname()[1]}"

    def _start(self, target, *args):
        thread = threading.Thread(target=target, args=args, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _accept(self):
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            server = socket.create_connection(("127.0.0.1", self._port))
            self._open += [client, server]
            self._start(self._pass, client, server, "up")
            self._start(self._pass, server, client, "down")

    def _pass(self, source, target, way):
        try:
            while data := source.recv(65536):
                if way == "up":
                    self.sent += len(data)
                for n, (cut, bytes_left) in enumerate(self.cuts):
                    if cut == way:
                        if bytes_left <= len(data):
                            del self.cuts[n]
                            target.sendall(data[:bytes_left])
                            raise OSError("cut")
                        self.cuts[n] = (cut, bytes_left - len(data))
                        break
                target.sendall(data)
        except OSError:
            pass
        for end in (source, target):
            try:
                end.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        for end in self._open:
            try:
                end.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass
        for thread in self._threads:
            thread.join(60)
        for end in self._open:
            end.close()


@pytest.fixture
def line(tmp_path):
    with Dispatch(":memory:") as plane:
        with background(create_app(plane, Options(auth=False, storage=str(tmp_path / "storage")))) as url:
            line = Line(int(url.rpartition(":")[2]))
            yield line
            line.close()


@pytest.fixture
def plane(line, monkeypatch):
    monkeypatch.setattr(files, "PART_BYTES", 100_000)
    with closing(HttpDispatch(line.url, timeout=60)) as plane:
        yield plane


def put(plane, key, data=DATA, digest=None):
    sha256 = digest or hashlib.sha256(data).hexdigest()
    plane.put_file("files", key, io.BytesIO(data), len(data), sha256)


def get(plane, key):
    out = io.BytesIO()
    return None if plane.get_file("files", key, out) is None else out.getvalue()


def test_the_shell_puts_files_and_folders(plane, line, tmp_path, capsys):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "a").write_bytes(DATA)
    assert run(["put", str(tmp_path / "data" / "a"), "in/a", "--url", line.url]) == 0
    assert get(plane, "in/a") == DATA
    assert run(["put", str(tmp_path / "data"), "in/data", "--url", line.url]) == 0
    assert fetch(plane, "files", "in/data", tmp_path / "copy")
    assert (tmp_path / "copy" / "a").read_bytes() == DATA


def test_a_file_is_stored_once_and_read_back(plane, line):
    assert get(plane, "a") is None
    put(plane, "a")
    assert get(plane, "a") == DATA
    sent = line.sent
    put(plane, "b")  # the content is there already
    assert line.sent - sent < 5_000
    put(plane, "empty", b"")
    assert get(plane, "empty") == b""
    put(plane, "a", b"new")
    assert get(plane, "a") == b"new"


def test_a_cut_upload_resumes(plane, line):
    random.seed(1)
    line.cuts = [("up", random.randrange(1, 150_000)) for _ in range(4)]
    line.cuts += [("down", random.randrange(1, 900)) for _ in range(3)]
    put(plane, "cut")
    assert line.cuts == [] or all(way == "down" for way, _ in line.cuts)
    assert line.sent < len(DATA) + 7 * 110_000  # a cut costs one part
    line.cuts = []
    assert get(plane, "cut") == DATA


def test_a_cut_download_resumes(plane, line):
    put(plane, "cut")
    random.seed(2)
    line.cuts = [("down", random.randrange(600, 150_000)) for _ in range(5)]
    assert get(plane, "cut") == DATA
    assert len(line.cuts) < 5


@pytest.mark.parametrize("reads_if_match", [True, False])
def test_a_file_replaced_during_its_download_is_read_from_the_start(plane, line, monkeypatch, reads_if_match):
    new, replaced = DATA[::-1], []
    if not reads_if_match:
        monkeypatch.setattr(server_files, "_names", lambda *_, default, **__: default)

    class Replacing(io.BytesIO):
        def write(self, data):
            if not replaced:
                replaced.append(True)
                put(plane, "k", new)
            return super().write(data)

    put(plane, "k")
    out = Replacing()
    line.cuts = [("down", 200_000)]
    assert plane.get_file("files", "k", out) is not None
    assert out.getvalue() == new


def test_a_file_that_changes_during_its_upload_is_refused(plane):
    with pytest.raises(DispatchError, match="(?i)digest|sha-256"):
        put(plane, "k", digest="0" * 64)
    with pytest.raises(DispatchError, match=f"'k'.*{len(DATA):,}"):
        plane.put_file("files", "k", io.BytesIO(DATA[:1000]), len(DATA), "0" * 64)
    assert get(plane, "k") is None


def test_an_upload_to_an_absent_server_fails(absent_url):
    with closing(HttpDispatch(absent_url, timeout=0.2)) as away, pytest.raises(PlaneUnavailable):
        put(away, "k")


def test_a_key_that_leaves_its_folder_is_refused(plane):
    with pytest.raises((DispatchError, ValueError), match=r"'\.\./k'"):
        put(plane, "../k")


@pytest.fixture
def repo(tmp_path, monkeypatch):
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    folder = tmp_path / "repo"
    (folder / "pkg").mkdir(parents=True)
    (folder / "pkg/__init__.py").write_text("")
    (folder / "job.py").write_text("def f(): return 1\n")
    git = ["git", "-C", str(folder), "-c", "user.name=n", "-c", "user.email=n@example.com"]
    for args in (
        ["init", "-q", "-b", "main"],
        ["remote", "add", "origin", "https://user:s3cret@example.com/a.git"],
        ["add", "-A"],
        ["commit", "-qm", "one"],
    ):
        subprocess.run([*git, *args], check=True)
    return folder


@pytest.mark.slow
def test_code_is_pushed_once_for_each_tree(plane, line, repo):
    stamp = plane.push_code(repo)
    assert stamp["dirty"] is False
    assert "s3cret" not in repr(stamp)
    out = io.BytesIO()
    assert plane.get_file(stamp["storageName"], stamp["archiveKey"], out)
    assert "sha256:" + hashlib.sha256(out.getvalue()).hexdigest() == stamp["digest"]
    sent = line.sent
    assert plane.push_code(repo / "pkg") == stamp
    assert line.sent == sent
    (repo / "job.py").write_text("def f(): return 2\n")
    dirty = plane.push_code(repo)
    assert (dirty["dirty"], dirty["base"]) == (True, stamp["commit"])
    assert dirty["digest"] != stamp["digest"]


@pytest.mark.slow
def test_another_process_does_not_push_the_same_code_again(plane, line, repo):
    stamp = plane.push_code(repo)
    sent = line.sent
    with closing(HttpDispatch(line.url, timeout=60)) as other:
        assert other.push_code(repo) == stamp
    assert line.sent - sent < 3_000


def test_push_code_warns_of_skipped_files_and_refuses_large_trees(plane, tmp_path, repo, monkeypatch):
    assert plane.push_code(tmp_path) is None
    monkeypatch.chdir(tmp_path)
    assert plane.push_code() is None
    (repo / "link").symlink_to("job.py")
    with pytest.warns(UserWarning, match="push_code: .*'link'"):
        plane.push_code(repo)
    plane.push_code(repo)  # warns only once
    (repo / "big").write_bytes(b"0" * 100)
    monkeypatch.setattr("lakeshore.shipping.git_trees.git.TREE_BYTES", 50)
    with pytest.raises(TransportError, match="'big'"):
        plane.push_code(repo)


def test_a_download_is_bounded(plane):
    put(plane, "k", DATA)
    out = io.BytesIO()
    with pytest.raises(DispatchError, match=f"{len(DATA) - 1:,} bytes"):
        plane.get_file("files", "k", out, most=len(DATA) - 1)
    assert len(out.getvalue()) < len(DATA)
    assert plane.get_file("files", "k", io.BytesIO(), most=len(DATA)) is not None
