"""The import path of one job: its own code first, and none of it for the next job."""

import contextlib
import ctypes
import random
import sys
import threading
import time
import types

import pytest
from support.waiting import wait_until

from lakeshore.shipping.git_trees import mount
from lakeshore.shipping.git_trees.archive import ArchiveRefused
from lakeshore.shipping.git_trees.mount import MountLock


def code(folder, files=None, **modules):
    for name, text in {**modules, **(files or {})}.items():
        path = folder / f"{name}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return mount.at(folder, (".",))


@pytest.fixture(autouse=True)
def _the_process_is_left_as_it_was():
    modules, path = dict(sys.modules), list(sys.path)
    yield
    assert sys.path == path
    assert {n for n in sys.modules if n not in modules and n.startswith("mounted_")} == set()
    sys.path[:] = path


@pytest.mark.slow
def test_two_commits_of_one_module_are_loaded_apart(tmp_path):
    a = code(tmp_path / "a", mounted_m="import mounted_n\nv = 'a' + mounted_n.v", mounted_n="v = 1 and 'A'")
    b = code(tmp_path / "b", mounted_m="import mounted_n\nv = 'b' + mounted_n.v", mounted_n="v = 1 and 'B'")
    lock = MountLock()
    for _ in range(2):
        for commit, wanted in ((a, "aA"), (b, "bB")):
            with lock.taken(commit):
                import mounted_m

                assert mounted_m.v == wanted
        with lock.taken(None), pytest.raises(ImportError):
            __import__("mounted_m")


def test_an_installed_copy_is_hidden_while_the_job_runs(tmp_path, monkeypatch):
    code(tmp_path / "installed", {"mounted_p/__init__": "v = 'old'", "mounted_p/sub": "v = 'old sub'"})
    monkeypatch.syspath_prepend(str(tmp_path / "installed"))
    import mounted_p.sub

    old = sys.modules["mounted_p"], sys.modules["mounted_p.sub"]
    new = code(tmp_path / "new", {"mounted_p/__init__": "v = 'new'", "mounted_p/sub": "v = 'new sub'"})
    with MountLock().taken(new):
        assert sys.modules.get("mounted_p.sub") is None
        import mounted_p.sub as again

        assert again.v == "new sub"
    assert (sys.modules["mounted_p"], sys.modules["mounted_p.sub"]) == old
    assert mounted_p.sub.v == "old sub"
    for name in ("mounted_p", "mounted_p.sub"):
        del sys.modules[name]


def test_lakeshore_and_its_dependencies_are_never_hidden(tmp_path):
    import msgpack

    from lakeshore import errors

    mine = code(tmp_path, {"lakeshore/__init__": "", "lakeshore/errors": "x = 1"}, json="x = 1", mounted_q="")
    (tmp_path / "msgpack").mkdir()  # a folder of data hides no package
    with MountLock().taken(mine):
        import json

        from lakeshore import errors as same

        assert same is errors
        assert not hasattr(json, "x")
        assert sys.modules["msgpack"] is msgpack
    assert mine.brings("mounted_q")
    assert not any(
        map(mine.brings, ("json", "lakeshore.errors", "msgpack", "mounted_q.x", "../mounted_q", ""))
    )


def test_a_namespace_package_keeps_no_module_of_the_job(tmp_path, monkeypatch):
    code(tmp_path / "installed", {"mounted_space/a": "v = 1"})
    monkeypatch.syspath_prepend(str(tmp_path / "installed"))
    import mounted_space.a

    mine = code(tmp_path / "mine", {"mounted_space/b": "v = 2", "mounted_space/c/d": "v = 3"})
    with MountLock().taken(mine):
        import mounted_space.b
        import mounted_space.c.d

        assert (mounted_space.b.v, mounted_space.c.d.v) == (2, 3)
    with pytest.raises(ImportError):
        from mounted_space import b  # noqa: F401
    with pytest.raises(ImportError):
        from mounted_space import c  # noqa: F401
    assert mounted_space.a.v == 1
    for name in [name for name in sys.modules if name.startswith("mounted_space")]:
        del sys.modules[name]


def test_the_standard_library_is_never_hidden(tmp_path):
    finders = list(sys.meta_path)
    files = {
        "this/__init__": "",
        "xdrlib_mine": "",
        "mounted_pkg/__init__": "",
        "mounted_pkg/tabnanny": "v = 1",
    }
    mine = code(tmp_path, files, tabnanny="mine = 1", mounted_u="import tabnanny")
    sys.modules.pop("tabnanny", None)
    with MountLock().taken(mine):
        import mounted_u
        from mounted_pkg import tabnanny as inner

        assert not hasattr(mounted_u.tabnanny, "mine")
        assert inner.v == 1  # in a package a name is one's own
    assert sys.meta_path == finders
    assert sys.modules["tabnanny"] is mounted_u.tabnanny


def test_a_failed_import_leaves_nothing_mounted(tmp_path):
    mine = code(tmp_path, mounted_r="raise RuntimeError('at import')", mounted_s="")
    lock = MountLock()
    with pytest.raises(RuntimeError), lock.taken(mine):
        __import__("mounted_s")
        __import__("mounted_r")
    with lock.taken(None):
        pass


def test_a_job_with_other_code_waits_and_one_with_the_same_does_not(tmp_path):
    a, b = code(tmp_path / "a", mounted_t="v = 1"), code(tmp_path / "b", mounted_t="v = 2")
    lock, order, inside = MountLock(), [], threading.Event()

    def other():
        with lock.taken(b):
            order.append(__import__("mounted_t").v)

    def same():
        with lock.taken(a):
            order.append(__import__("mounted_t").v)
            inside.set()

    with lock.taken(a):
        waits, joins = threading.Thread(target=other), threading.Thread(target=same)
        waits.start()
        joins.start()
        assert inside.wait(60)
        order.append(__import__("mounted_t").v)
    waits.join()
    joins.join()
    assert order == [1, 1, 2]


def test_a_wait_for_other_code_can_be_stopped(tmp_path):
    class Stop(BaseException):
        pass

    lock, events = MountLock(), []
    a, b = code(tmp_path / "a", mounted_u=""), code(tmp_path / "b", mounted_u="")

    def wait():
        try:
            with lock.taken(b):
                events.append("entered")
        except Stop:
            events.append("stopped")

    with lock.taken(a):
        waits = threading.Thread(target=wait)
        waits.start()
        assert waits.ident is not None
        wait_until(lambda: lock._free._waiters)
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(waits.ident), ctypes.py_object(Stop))
        waits.join(60)
        assert events == ["stopped"]
    with lock.taken(b):
        pass


# The injected exception may also land in a finalizer, or in the start or end of the thread.
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_stop_at_any_moment_leaves_nothing_mounted(tmp_path):
    class Stop(BaseException):
        pass

    mine = code(tmp_path, mounted_x="")
    module = types.ModuleType("mounted_x")  # an import that is cut leaves the file open that it reads
    module.__file__ = str(tmp_path / "mounted_x.py")
    lock, before = MountLock(), list(sys.path)
    ends = random.Random(3)

    def work():
        with contextlib.suppress(Stop), lock.taken(mine):
            sys.modules["mounted_x"] = module

    for _ in range(60):
        worker = threading.Thread(target=work)
        worker.start()
        time.sleep(ends.random() * 0.002)
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(worker.ident or 0), ctypes.py_object(Stop))
        worker.join(60)
        assert not worker.is_alive()
        assert sys.path == before
        assert "mounted_x" not in sys.modules


def test_a_kept_mount_stays_until_another_is_needed(tmp_path):
    a, b = code(tmp_path / "a", mounted_v="v = object()"), code(tmp_path / "b", mounted_v="v = 2")
    lock = MountLock(keep=True)
    with lock.taken(a):
        first = __import__("mounted_v").v
    with lock.taken(a):
        assert __import__("mounted_v").v is first
    with lock.taken(b):
        assert __import__("mounted_v").v == 2
    with lock.taken(None), pytest.raises(ImportError):
        __import__("mounted_v")


def test_modules_are_imported_from_the_roots(tmp_path):
    code(tmp_path / "src", mounted_w="v = 1")
    with MountLock().taken(mount.at(tmp_path, ("src", "."))):
        assert __import__("mounted_w").v == 1


DIGEST = "sha256:" + "0" * 64


def test_a_stamp_is_read():
    assert mount.read_stamp(None) is None
    assert mount.read_stamp({"remote": "x", "commit": "y"}) is None
    assert mount.read_stamp({"digest": DIGEST}) == (DIGEST, (".",))
    assert mount.read_stamp({"digest": DIGEST, "roots": ["src", "."]}) == (DIGEST, ("src", "."))


@pytest.mark.parametrize(
    "stamp",
    [
        {"digest": "../../etc"},
        {"digest": 7},
        {"digest": DIGEST, "roots": ["../up"]},
        {"digest": DIGEST, "roots": ["/etc"]},
        {"digest": DIGEST, "roots": [7]},
        {"digest": DIGEST, "roots": "src"},
        {"digest": DIGEST, "roots": ["a"] * 101},
    ],
)
def test_a_malformed_stamp_is_refused(stamp):
    with pytest.raises(ArchiveRefused):
        mount.read_stamp(stamp)
