"""Code that travels with its job, through a real server to workers elsewhere."""

import gzip
import hashlib
import importlib
import io
import os
import shutil
import subprocess
import sys
import tarfile
from contextlib import closing
from pathlib import Path

import pytest
from integration.served import Process

from lakeshore import HttpDispatch, InvocationFailed, SyncQueue, run_worker, thunk

pytestmark = pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Process(tmp_path_factory.mktemp("server"), "--no-auth", "--log", "off") as process:
        yield process


@pytest.fixture
def q(server, request):
    with closing(HttpDispatch(server.url, timeout=60)) as plane:
        yield SyncQueue(request.node.name, dispatch=plane)


class Repo:
    """A git repository with one module, on this process's path."""

    def __init__(self, folder):
        self.folder, self.name = folder, f"travelling_{os.urandom(4).hex()}"
        self.git("init", "-q", "-b", "main")

    def git(self, *args):
        who = ("-c", "user.name=n", "-c", "user.email=n@example.com")
        subprocess.run(["git", "-C", str(self.folder), *who, *args], check=True, capture_output=True)

    def write(self, text, name=None, *, commit=True):
        path = self.folder / f"{name or self.name}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        if commit:
            self.git("add", "-A")
            self.git("commit", "-qm", "change")
        sys.modules.pop(self.name, None)
        importlib.invalidate_caches()
        return importlib.import_module(self.name) if name is None else None


@pytest.fixture
def repo(tmp_path, monkeypatch):
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # two texts of one size within a second
    folder = tmp_path / "repo"
    folder.mkdir()
    monkeypatch.syspath_prepend(str(folder))
    repo = Repo(folder)
    yield repo
    for name in [name for name in sys.modules if name.startswith(repo.name)]:
        del sys.modules[name]


class Daemon:
    """Runs daemons in a folder of their own, with a home of their own."""

    def __init__(self, q, url, folder):
        self.q, self.url, self.folder, self.home = q, url, folder, folder / "home"
        self.root = folder / "root"
        self.root.mkdir(parents=True)

    def command(self, *flags):
        args = ["--queue", self.q.name, "--url", self.url, "--root", str(self.root), *flags]
        return [sys.executable, "-m", "lakeshore.daemon", *args], {
            **os.environ,
            "LAKESHORE_HOME": str(self.home),
        }

    def once(self, *flags):
        command, env = self.command("--once", *flags)
        done = subprocess.run(command, env=env, cwd=self.root, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr
        return done.stderr


@pytest.fixture
def daemon(q, server, tmp_path):
    return Daemon(q, server.url, tmp_path / "worker")


TEXT = """
import os, sys, threading
import {name}_part as part

STATE = []

def f(x):
    STATE.append(x)
    return "{word}", part.WORD, x, len(STATE), os.getpid(), os.path.dirname(os.path.dirname(__file__))
"""


def write(repo, word, *, commit=True):
    sys.modules.pop(f"{repo.name}_part", None)
    repo.write(f"WORD = {word!r}\n", f"{repo.name}_part", commit=False)
    return repo.write(TEXT.format(name=repo.name, word=word), commit=commit)


def test_one_worker_runs_jobs_of_two_commits(q, repo, daemon):
    ids = []
    first = write(repo, "one")
    ids += [q.submit(thunk(first.f, n)) for n in range(2)]
    second = write(repo, "two")
    ids += [q.submit(thunk(second.f, n)) for n in range(2)]
    third = write(repo, "new", commit=False)  # a dirty tree
    ids += [q.submit(thunk(third.f, 0)), q.submit(thunk(first.f, 9))]
    assert q.status(ids[-1])
    command, env = daemon.command()
    process = subprocess.Popen(command, env=env, cwd=daemon.root, stderr=subprocess.PIPE, text=True)
    try:
        results = [q.result(id, timeout=60) for id in ids[:-1]]
        # the first module's file is not what it was when it was imported, so `auto` sent it by value
        with pytest.raises(InvocationFailed, match="PickleRefused"):
            q.result(ids[-1], timeout=60)
    finally:
        process.terminate()
        process.communicate(timeout=60)
    assert process.returncode == 0
    words = [(word, part, x, n) for word, part, x, n, _, _ in results]
    assert words == [
        ("one", "one", 0, 1),
        ("one", "one", 1, 2),  # what was loaded stays loaded
        ("two", "two", 0, 1),
        ("two", "two", 1, 2),
        ("new", "new", 0, 1),
    ]
    assert len({pid for *_, pid, _ in results}) == 3
    assert {Path(folder) for *_, folder in results} == {daemon.home / "code"}
    assert len(list((daemon.home / "code").iterdir())) == 3


def test_an_inline_worker_runs_jobs_of_two_commits_in_turn(q, repo, tmp_path, monkeypatch):
    monkeypatch.setenv("LAKESHORE_HOME", str(tmp_path / "home"))
    ids = []
    for word in ("one", "two"):
        ids.append(q.submit(thunk(write(repo, word).f, 0)))
    here = sys.modules[repo.name]
    before = list(sys.path)
    for _ in ids:
        assert run_worker(q, once=True, root=tmp_path) == 1
    assert [q.result(id)[:2] for id in ids] == [("one", "one"), ("two", "two")]
    assert sys.modules[repo.name] is here
    assert sys.path == before
    assert here.STATE == []


@pytest.mark.quick
def test_a_package_under_src_can_read_its_data(q, repo, daemon):
    package = f"{repo.name}_pkg"
    (repo.folder / "src" / package).mkdir(parents=True)
    (repo.folder / "src" / package / "__init__.py").write_text("")
    (repo.folder / "src" / package / "words.txt").write_text("data")
    (repo.folder / "src" / package / "mod.py").write_text(
        "from pathlib import Path\nfrom lakeshore import udf\n\n"
        "@udf(retries=0)\ndef g():\n    yield Path(__file__).with_name('words.txt').read_text()\n"
    )
    repo.git("add", "-A")
    sys.path.insert(0, str(repo.folder / "src"))
    try:
        module = importlib.import_module(f"{package}.mod")
        inv = module.g.submit(_queue=q)
        daemon.once()
        assert list(q.stream(inv)) == ["data"]
    finally:
        sys.path.remove(str(repo.folder / "src"))


def test_no_code_mounts_refuses_the_job(q, repo, daemon):
    inv = q.submit(thunk(write(repo, "one").f, 0))
    daemon.once("--no-code-mounts", "--retries", "0")
    with pytest.raises(InvocationFailed, match=f"NotImportable: .*{repo.name}"):
        q.result(inv)
    assert not (daemon.home / "code").exists()


def test_outside_git_a_function_is_sent_by_value(q, repo, daemon):
    shutil.rmtree(repo.folder / ".git")
    path = repo.folder / f"{repo.name}.py"
    path.write_text("def f(x):\n    return x + 1\n")
    inv = q.submit(thunk(importlib.import_module(repo.name).f, 1))
    daemon.once("--allow-pickled")
    assert q.result(inv) == 2


def test_a_function_that_git_ignores_is_sent_by_value(q, repo, daemon):
    (repo.folder / ".gitignore").write_text(f"{repo.name}.py\n")
    module = repo.write("def f(x):\n    return x + 2\n")
    inv = q.submit(thunk(module.f, 1))
    daemon.once("--allow-pickled")
    assert q.result(inv) == 3


def test_a_module_named_like_one_of_the_standard_library_warns_at_the_submit(q, repo, daemon, monkeypatch):
    repo.write("def f(x):\n    return x + 4\n", "wave")
    monkeypatch.setitem(sys.modules, "wave", None)  # put back as it was
    del sys.modules["wave"]
    fn = importlib.import_module("wave").f
    with pytest.warns(UserWarning, match=r"'wave'.*f\(\)"):
        inv = q.submit(thunk(fn, 1))
    daemon.once("--allow-pickled")
    assert q.result(inv) == 5


def test_code_that_cannot_be_stored_is_a_warning(q, repo, daemon, monkeypatch):
    from lakeshore import PlaneUnavailable

    def away(*args, **kwargs):
        raise PlaneUnavailable("no storage today")

    monkeypatch.setattr(HttpDispatch, "put_file", away)
    module = repo.write("def f(x):\n    return x + 3\n")
    with pytest.warns(UserWarning, match=r"f\(\).*no storage today"):
        inv = q.submit(thunk(module.f, 1))
    again = q.submit(thunk(module.f, 2))  # not asked again at once
    for _ in range(2):
        daemon.once("--allow-pickled")
    assert (q.result(inv), q.result(again)) == (4, 5)


def test_a_tree_over_the_limit_fails_the_submit(q, repo, monkeypatch):
    from lakeshore import TransportError

    monkeypatch.setattr("lakeshore.shipping.git_trees.git.TREE_BYTES", 1000)
    (repo.folder / "weights.bin").write_bytes(b"0" * 2000)
    module = repo.write("def f(x):\n    return x\n")
    with pytest.raises(TransportError, match=r"'weights.bin' \(2,000 bytes\).*lakeshoreignore"):
        q.submit(thunk(module.f, 1))
    assert q.count() == 0


def archive(*members):
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=tarfile.PAX_FORMAT) as tar:
        for name, kind, data in members:
            info = tarfile.TarInfo(name)
            info.type, info.size = kind, len(data)
            info.linkname = "/etc/passwd" if kind in (tarfile.SYMTYPE, tarfile.LNKTYPE) else ""
            tar.addfile(info, io.BytesIO(data))
    return gzip.compress(out.getvalue())


BODY = b"def f(x):\n    return 'ran'\n"
HOSTILE = {
    "climbs": archive(("evil.py", tarfile.REGTYPE, BODY), ("../../up.py", tarfile.REGTYPE, BODY)),
    "link": archive(("evil.py", tarfile.REGTYPE, BODY), ("link", tarfile.SYMTYPE, b"")),
    "garbage": os.urandom(2000),
}


@pytest.fixture(scope="module")
def evil(server, tmp_path_factory):
    """One worker that is given every hostile archive in turn."""
    with closing(HttpDispatch(server.url, timeout=60)) as plane:
        q = SyncQueue("hostile", dispatch=plane)
        yield q, Daemon(q, server.url, tmp_path_factory.mktemp("evil") / "worker")


def submit_stamped(q, data, *, digest=None, **stamp):
    from lakeshore.wire import Envelope, pack

    sha256 = hashlib.sha256(data).hexdigest()
    q.plane.put_file("code", f"{sha256}.tar.gz", io.BytesIO(data), len(data), sha256)
    code = {
        "digest": f"sha256:{digest or sha256}",
        "storageName": "code",
        "archiveKey": f"{sha256}.tar.gz",
        "roots": ["."],
        **stamp,
    }
    fn = {"kind": "ref", "module": "evil", "qualname": "f"}
    id = f"evil-{os.urandom(6).hex()}"
    envelope = Envelope(id=id, fn=fn, args=pack([1]), kwargs=pack({}), cfg={"code": code, "retries": 0})
    return q.submit(envelope=envelope.to_bytes(), id=id)


def test_malformed_archives_are_refused_and_the_worker_continues(evil):
    q, daemon = evil
    ids = {what: submit_stamped(q, data) for what, data in HOSTILE.items()}
    good = archive(("evil.py", tarfile.REGTYPE, BODY))
    ids["another digest"] = submit_stamped(q, good, digest="0" * 64)
    ids["digest climbs"] = submit_stamped(q, good, digest="../" * 20)
    ids["root climbs"] = submit_stamped(q, good, roots=["../.."])
    ids["not stored"] = submit_stamped(q, good, archiveKey="absent.tar.gz", digest="1" * 64)
    last = submit_stamped(q, good)
    command, env = daemon.command("--retries", "3", "--isolation", "inline")
    process = subprocess.Popen(command, env=env, cwd=daemon.root, stderr=subprocess.DEVNULL)
    try:
        assert q.result(last, timeout=60) == "ran"
    finally:
        process.terminate()
        process.wait(60)
    for what, id in ids.items():
        row = q.status(id)
        assert (row["state"], row["attempt"]) == ("failed", 1), what
        assert row["error"].startswith("ArchiveRefused"), (what, row["error"])
    assert [p.name for p in (daemon.home / "code").iterdir()] == [hashlib.sha256(good).hexdigest()]
    assert not list(daemon.folder.rglob("up.py"))
    assert not Path("/tmp/up.py").exists()


def test_a_source_with_another_hash_is_refused(q, repo, daemon):
    from lakeshore.wire import Envelope

    inv = q.submit(thunk(write(repo, "one").f, 0))
    envelope = Envelope.from_bytes(q.plane.envelope(inv))
    assert envelope.cfg["code"]["dirty"] is False
    envelope.fn["src_hash"] = "sha256:" + "0" * 16
    envelope.id = f"{inv}X"
    stale = q.submit(envelope=envelope.to_bytes(), id=envelope.id)
    for _ in range(2):
        daemon.once()
    with pytest.raises(InvocationFailed, match="StaleSource"):
        q.result(stale)
    assert q.result(inv)[0] == "one"
