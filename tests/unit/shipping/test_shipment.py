"""Which files are sent to a host, and how the jobs there share a directory."""

import argparse
import queue
import threading
from pathlib import Path

import pytest

from lakeshore import wire
from lakeshore.shipping import cluster_sharing, shipment, written_files
from lakeshore.shipping.host_copies import Copies
from lakeshore.shipping.manifest import Manifest
from lakeshore.shipping.shipment import Shipment

FILES = ["a.csv", "b.txt", "fold1.csv", ".env", "data/x.csv", "data/y.json", "data/.hidden", "big/huge.bin"]
FILES += ["big/small.csv", "big/part_1.npy", "../shared.csv", "../private.txt"]
DATA = ["data/x.csv", "data/y.json"]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(shipment, "FILE_BYTES", 100)
    monkeypatch.setattr(shipment, "MOST_BYTES", 100)
    for name in FILES:
        path = (tmp_path / "project" / name).resolve()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("x" * (101 if "huge" in name else 1))
    return tmp_path / "project"


def manifest_of(folder, source, *values):
    return Shipment(folder, values, [source], kind="function").manifest


@pytest.mark.parametrize(
    ("source", "sent", "left"),
    [
        ("open('./a.csv'), open('data/x.csv')", ["a.csv", "data/x.csv"], []),
        ("Path('big') / 'small.csv'", ["big/small.csv"], []),
        ("os.path.join('..', 'shared.csv')", ["../shared.csv"], []),
        ("DATA = 'big'; f'{DATA}/small.csv'", ["big/small.csv"], []),
        ("f'fold{n}.csv', f'big/part_{n}.npy'", ["big/part_1.npy", "fold1.csv"], []),
        ("[f'{name}.txt' for name in ('b', 'c')]", ["b.txt"], []),
        ("'big/part_{}.npy'.format(1)", ["big/part_1.npy"], []),
        ("os.listdir('data/')", DATA, []),
        ("glob('data/*')", DATA, []),
        ("glob('**/*.json')", ["data/y.json"], []),
        ("Path('.').rglob('*.json')", ["data/y.json"], []),
        ("system('wc --input=a.csv b.txt')", ["a.csv", "b.txt"], []),
        ("'.', '/', '..', './', '*', '', '**/*', '.*', '~', '../project', 'some data', f(data=1)", [], []),
        ("os.listdir('big')", [], ["big"]),
        ("glob('big/*')", [], ["big/*"]),
        ("open('big/huge.bin'), open('.env')", [], [".env", "big/huge.bin"]),
    ],
)
def test_the_files_that_code_names(folder, source, sent, left):
    manifest = manifest_of(folder, source)
    assert (sorted(manifest.files), sorted(manifest.left)) == (sent, left)


def test_the_files_that_values_name(folder):
    options = argparse.Namespace(paths={"train": [Path("data/x.csv")]})
    manifest = manifest_of(folder, "", options, folder / "a.csv", Path(__file__))
    assert (list(manifest.files), list(manifest.left)) == (["a.csv", "data/x.csv"], [__file__])


def test_a_manifest_keeps_its_stored_form():
    stored = {
        "files": {"a.csv": ["digest-1", 1.5, False, b"a"]},
        "folders": [".", "data"],
        "partial": ["."],
        "left": {"big": ["why", None]},
        "modules": {"pack": [None, b""], "pack.a": ["pack/a.py", b"x = 1"]},
    }
    manifest = Manifest.read("name", {"name": wire.pack(stored)}.get)
    assert manifest.files["a.csv"].data == b"a" and manifest.modules["pack.a"].file == "pack/a.py"
    assert manifest.packed() == wire.pack(stored)


def test_a_job_waits_for_one_that_uses_another_version(folder, tmp_path):
    host, events = tmp_path / "host", queue.SimpleQueue()
    host.mkdir()

    def placed(text):
        (folder / "a.csv").write_text(text)
        copies = Copies(tmp_path, host, manifest_of(folder, "open('a.csv')"), is_users=False)
        return copies.placed({}.get, events.put)

    def second():
        with placed("2"):
            events.put((host / "a.csv").read_text())

    thread = threading.Thread(target=second)
    with placed("1"), placed("1"):
        thread.start()
        assert "a.csv" in events.get(timeout=60)
        assert (host / "a.csv").read_text() == "1"
        assert Copies(tmp_path, host, manifest_of(folder, ""), is_users=False).is_foreign(str(host / "a.csv"))
    thread.join(60)
    assert (events.get_nowait(), list(host.iterdir())) == ("2", [])


def test_the_copies_of_a_killed_job_are_removed(folder, tmp_path):
    host = tmp_path / "host"
    host.mkdir()
    killed = Copies(tmp_path, host, manifest_of(folder, "open('data/x.csv')"), is_users=True)
    with killed._use.with_suffix(".new").open("w") as use:  # closing it releases the lock, as a kill does
        killed._try_to_place(use, {}.get, print)
    assert (host / "data/x.csv").exists()
    with Copies(tmp_path, host, manifest_of(folder, ""), is_users=True).placed({}.get, print):
        assert list(host.iterdir()) == []


@pytest.fixture
def in_allocation(folder, tmp_path, monkeypatch):
    """Return the `Copies` of a job in an allocation, which has its own disk for locks."""
    (tmp_path / cluster_sharing.STATE).mkdir()
    (tmp_path / "host").mkdir()

    def copies(allocation, source="open('a.csv')"):
        (tmp_path / allocation).mkdir(exist_ok=True)
        monkeypatch.setenv("LAKESHORE_HOME", str(tmp_path / allocation))
        monkeypatch.setenv("LAKESHORE_ALLOCATION", allocation)
        return Copies(
            tmp_path / cluster_sharing.STATE, tmp_path / "host", manifest_of(folder, source), is_users=False
        )

    return copies


def test_a_job_on_another_node_neither_removes_nor_replaces_a_copy_in_use(folder, tmp_path, in_allocation):
    copy, events, first = tmp_path / "host" / "a.csv", queue.SimpleQueue(), in_allocation("1")
    with first.placed({}.get, print):
        with in_allocation("2").placed({}.get, print):
            pass
        assert copy.read_text() == "x" and first.is_shared
        (folder / "a.csv").write_text("edited")

        def later(copies):
            with copies.placed({}.get, events.put):
                events.put(copy.read_text())

        thread = threading.Thread(target=later, args=(in_allocation("2"),))
        thread.start()
        assert "a.csv" in events.get(timeout=60) and copy.read_text() == "x"
    thread.join(60)
    assert events.get_nowait() == "edited" and not copy.exists()


def test_the_lock_and_the_copies_of_an_ended_allocation_are_removed(tmp_path, in_allocation):
    killed, copy = in_allocation("1"), tmp_path / "host" / "a.csv"
    with killed._use.with_suffix(".new").open("w") as use:
        killed._try_to_place(use, {}.get, print)
    lock = tmp_path / cluster_sharing.STATE / "copies.lock"
    lock.symlink_to("1")
    cluster_sharing.forget_ended(tmp_path, {"1", "2"})
    assert lock.is_symlink()
    cluster_sharing.forget_ended(tmp_path, {"2"})
    assert copy.exists()
    with in_allocation("2", "").placed({}.get, print):
        assert not copy.exists()


def test_a_data_set_does_not_crowd_out_the_model(folder, monkeypatch):
    monkeypatch.setattr(written_files, "STORED_FILES", 1)
    before = written_files.Snapshot(folder)
    (folder / "set").mkdir()
    for name in ("set/1.png", "model.pt", "data/.cache"):
        (folder / name).write_text(name * (9 if name == "model.pt" else 1))
    found = written_files.store_all(folder, before.changed([]), lambda path, key: True)
    assert [(each.name, each.content is not None) for each in found] == [
        ("model.pt", True),
        ("set/1.png", False),
        ("data/.cache", False),
    ]
