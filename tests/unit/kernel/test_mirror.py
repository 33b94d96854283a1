"""A kernel's sender and receiver, with a real depot in a directory of this machine."""

import contextlib
import os
import shlex
import shutil
import sqlite3
import subprocess
import sys
from collections import Counter

import pytest
from support.pythons import mainly_on
from support.unusual_names import UNUSUAL

from lakeshore.kernel.files import depot
from lakeshore.kernel.files.channel import Channel
from lakeshore.kernel.files.sender import Sender
from lakeshore.kernel.files.sync import Receiver
from lakeshore.planes.ssh.address import LOCAL, SshAddress
from lakeshore.planes.ssh.command import Ssh
from lakeshore.shipping import removed
from lakeshore.shipping.chunks import Drafts
from lakeshore.shipping.host_copies import Copies
from lakeshore.shipping.kernel_copies import UNLISTED, KernelCopies
from lakeshore.shipping.shipment import Shipment
from lakeshore.tracking import inotify

pytestmark = mainly_on()


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def contents(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


class Kernel(Channel):
    def __init__(self, home, near, id, directory):
        words = [sys.executable, "-m", "lakeshore.kernel", "depot", home / "agent", id, directory, near]
        super().__init__(lambda: Ssh(SshAddress.read(LOCAL)).start(f"exec {shlex.join(map(str, words))}"))
        self.calls = Counter()
        self.said = []
        notebook = str(near / "train.ipynb")
        self.sender = Sender(self, near, "gpubox", notebook, self.said.append, is_users=bool(directory))
        self.receiver = Receiver(self, self.sender, id, self.said.append)

    def call(self, verb, *arguments):
        self.calls[verb] += 1
        return super().call(verb, *arguments)

    def cell(self, code="1"):
        self.sender.send_for(code, print)

    def collect(self):
        self.receiver.collect(is_busy=False)
        self.cell()


@pytest.fixture
def near(tmp_path):
    (tmp_path / "laptop/project").mkdir(parents=True)
    return tmp_path / "laptop/project"


@pytest.fixture
def far(home, near):
    return home.joinpath("agent", "work", "notebooks", *near.parts[1:])


@pytest.fixture
def start(home, near):
    with contextlib.ExitStack() as stack:

        def start(id="a", directory=""):
            kernel = stack.enter_context(contextlib.closing(Kernel(home, near, id, directory)))
            kernel.cell()
            return kernel

        yield start
    if inotify.of_process():
        inotify.of_process().clear()


@pytest.fixture
def no_events(monkeypatch):
    """As on macOS. Two relays in one process would also take each other's events."""
    monkeypatch.setattr(inotify, "of_process", lambda: None)


@pytest.mark.parametrize("has_events", [True, False])
def test_edits_follow_and_nothing_else_costs_a_call(start, near, far, request, has_events):
    if not has_events:
        request.getfixturevalue("no_events")
    write(near, {f"data/{n}.txt": "" for n in range(200)} | {"a": "", "b/c": "", "old/x/y": "1"})
    kernel = start()
    (near / "a").unlink()
    shutil.rmtree(near / "b")
    (near / "old").rename(near / "new")
    write(near, {f"data/{n}.txt": "edited" for n in range(200)} | {"a/c": "", "b": "", "old/x/z": "2"})
    kernel.cell()
    assert contents(far) == contents(near)

    kernel.calls.clear()
    write(near, {"train.ipynb": "{}", ".ipynb_checkpoints/train.ipynb": "{}"})
    kernel.cell("import json\nopen('data/1.txt')")
    assert not kernel.calls


def test_private_files_stay(start, near, far):
    names = ["a.txt", ".env", "id_rsa", "patients/a.csv", "runs/a.txt", "env/pyvenv.cfg", "../beside.txt"]
    write(near, dict.fromkeys(names, "") | {".gitignore": "runs/", ".lakeshoreinclude": "!patients/"})
    (near / "link.txt").symlink_to(".env")
    subprocess.run(["git", "init", "-q", near], check=True)
    kernel = start()
    kernel.cell("open('.env'), open('link.txt'), open('patients/a.csv'), row['runs']")
    for name in (".env", "link.txt", "id_rsa", "patients/a.csv", "none.txt"):
        kernel.sender.provide("read", name, print)
    assert set(contents(far.parent)) == {"project/a.txt"}
    assert os.listdir(far / "env") == [UNLISTED]

    write(near, {".lakeshoreinclude": "!patients/\n.env\n!/a.txt"})
    kernel.cell("open('.env')\n!python train.py --from runs")
    assert set(contents(far)) == {".env", "link.txt", "runs/a.txt"}
    assert kernel.said == ["sending runs/a.txt (0 B) to gpubox, from the files that git ignores"]


def test_many_files_take_few_calls(start, near, far):
    names = [f"../images/{n % 20}/{n}.png" for n in range(500)]
    write(near, dict.fromkeys(names, "pixels"))
    kernel = start()
    for name in names:
        if not (far / name).exists():
            kernel.sender.provide("read", name, print)
        assert (far / name).read_text() == "pixels"
    assert kernel.calls.total() < 15


def test_a_directory_that_is_named_again_brings_its_new_files(start, near, far):
    kernel = start()
    for names in (range(150), ["new/a"]):
        write(near, {f"../data/{name}": "1" for name in names})
        kernel.cell("load('../data')")
        assert contents(far.parent) == contents(near.parent)


def test_an_interrupted_upload_leaves_no_outdated_file_and_resumes(start, near, far):
    write(near, {"a.bin": "old"})
    kernel = start()
    write(near, {"a.bin": "x" * (17 << 20)})
    kernel.calls.clear()

    def interrupt(text):
        if kernel.calls["write"]:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        kernel.sender.send_for("open('a.bin')", interrupt)
    kernel.cell()
    assert contents(far) == {}
    kernel.cell("open('a.bin')")
    assert contents(far) == contents(near)
    assert kernel.calls["write"] == 3


def test_changes_come_back_without_destroying_local_work(start, near, far, home):
    write(near, dict.fromkeys(["changed", "removed", "both", "train.ipynb", "../data/a.csv"], "old"))
    kernel = start()
    kernel.cell("open('../data/a.csv')")
    written = ["changed", "both", "train.ipynb", "out/a", ".git/config", "../data/a.csv", "../data/b.csv"]
    write(far, dict.fromkeys(written, "host"))
    (far / "removed").unlink()
    write(near, {"both": "edited"})
    kernel.collect()
    assert contents(near) == {"changed": "host", "out/a": "host", "both": "edited", "train.ipynb": "old"}
    assert contents(near.parent / "data") == {"a.csv": "host"}
    assert contents(home / "removed") == {"a/removed": "old"}
    assert [(far / name).read_text() for name in ("both", ".changed-both")] == ["edited", "host"]
    assert kernel.receiver.fetch(["../data/b*"], print) == ["../data/b.csv"]
    assert (near / "../data/b.csv").read_text() == "host"


@pytest.mark.parametrize("mode", ["wal", "delete", "persist"])
@pytest.mark.parametrize("statement", ["select * from t", "insert into t values (9)"])
def test_an_open_database_keeps_its_commits(start, near, far, mode, statement):
    def query(path, text="select * from t"):
        with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as other:
            return other.execute(text).fetchall()

    kernel = start()
    with contextlib.closing(sqlite3.connect(far / "a.db")) as db:
        db.executescript(f"pragma journal_mode = {mode}; create table t as select 1")
        kernel.collect()
        query(near / "a.db", statement)
        for n in (2, 3):
            kernel.cell()
            db.executescript(f"insert into t values ({n})")
            kernel.collect()
    kernel.cell()
    kernel.collect()
    assert query(far / "a.db") == query(near / "a.db") == [(1,), (2,), (3,)]
    if "insert" in statement:
        assert query(near / ".changed-a.db") == [(1,), (9,)]


def test_an_edit_waits_until_the_file_is_closed(start, near, far):
    write(near, {"edited": "old", "deleted": "old"})
    kernel = start()
    with (far / "edited").open("a"), (far / "deleted").open("a"):
        write(near, {"edited": "mine"})
        (near / "deleted").unlink()
        kernel.collect()
        kernel.collect()
        assert contents(far) == {"edited": "old", "deleted": "old"}
        assert len(kernel.said) == 2
    kernel.cell()
    assert (far / "edited").read_text() == "mine"


def test_a_file_that_is_opened_during_its_upload_stays(start, near, far):
    write(near, {"log": "old"})
    kernel = start()
    write(near, {"log": "mine"})
    opened = []
    kernel.sender.send_for("", lambda text: opened.append((far / "log").open("a")))
    with opened[0] as file:
        file.write(" and new")
    kernel.collect()
    assert contents(near) == {"log": "old and new", ".changed-log": "mine"}


def test_a_late_edit_does_not_replace_what_the_host_wrote_after_it(start, near, far):
    write(near, {"log": "1"})
    kernel = start()
    os.utime(near / "log", (1, 1))
    write(far, {"log": "12"})
    kernel.collect()
    assert (contents(near), contents(far)) == ({"log": "1"}, {"log": "12"})


def test_a_wiped_host_removes_nothing_here(start, near, far):
    write(near, {"a": "1", "b/c": "2"})
    start()
    shutil.rmtree(far)
    start().collect()
    assert contents(far) == contents(near) == {"a": "1", "b/c": "2"}


def test_two_kernels_share_a_project(start, near, far, no_events):
    write(near, {"edited": "1", "deleted": "1"})
    first = start()
    write(near, {"edited": "22"})
    (near / "deleted").unlink()
    write(far, {"log": "1"})
    second = start("b")
    for n, kernel in enumerate([first, second, first], 2):
        write(far, {"log": "1" * n})
        kernel.collect()
        assert contents(far) == contents(near) == {"edited": "22", "log": "1" * n}
    assert first.said == second.said == []


def test_the_users_files_on_the_host_stay(start, near, tmp_path):
    own = {"same": "1", "edited": "1", "deleted": "1", "differs": "2", "corpus/a": "1"}
    write(tmp_path / "own", own)
    for name in own:
        os.utime(tmp_path / "own" / name, (1, 1))
    write(near, dict.fromkeys(["same", "edited", "deleted", "differs"], "1"))
    kernel = start(directory=tmp_path / "own")
    write(near, {"edited": "22"})
    (near / "deleted").unlink()
    kernel.collect()
    assert contents(tmp_path / "own") == own
    assert contents(near) == {"same": "1", "edited": "22", "differs": "1"}
    refused = {name for name in contents(near) if kernel.sender.provide("read", name, print)}
    assert refused == {"edited", "differs"}


def test_a_job_leaves_the_files_of_a_kernel(start, near, far, home):
    write(near, {"same": "1", "edited": "1", "id_rsa": "1"})
    kernel = start()
    write(near, {"edited": "22", "new/a": "1"})
    expected = contents(near)
    manifest = Shipment(near, [], ["open('./id_rsa')"], kind="notebook").manifest
    with Copies(home / "agent" / "work" / ".lakeshore", far, manifest, is_users=False).placed(
        None, kernel.said.append
    ):
        assert contents(far) == expected
        kernel.collect()
    kernel.collect()
    assert contents(far) == contents(near) == expected
    assert kernel.said == []


def test_an_edit_that_no_cell_has_checked_for_is_named(start, near, far, no_events, monkeypatch):
    monkeypatch.setattr("lakeshore.kernel.files.tree._MOST_POLLED_WITHOUT_EVENTS", 1)
    write(near, {"model.py": "", "labels.txt": ""})
    kernel = start()
    write(near, {"model.py": "edited", "labels.txt": "edited"})
    kernel.sender.tree.sweep()
    kernel.cell()
    assert contents(far) == contents(near)
    (note,) = kernel.said
    assert "labels.txt" in note and "model.py" not in note


def test_the_copy_of_a_file_that_outgrows_the_limit_is_set_aside(start, near, far, home):
    kernel = start()
    for text in ("small", "x" * 20_000_000):
        write(far, {"results": text})
        kernel.collect()
    assert (contents(near), contents(home / "removed")) == ({}, {"outputs/a/results": "small"})
    assert str(home / "removed") in kernel.said[-1]
    assert start("b").receiver.fetch(["results"], print) == ["results"]


def test_a_large_table_brings_the_files_in_its_column(start, near, far):
    names = [f"images/{n}.png" for n in range(20)]
    others = ["../beside.png", "images/.hidden.png", "images/id_rsa"]
    write(near, dict.fromkeys([*names, *others, "images/other.png"], "") | {".gitignore": "images/"})
    write(near, {"train.csv": "".join(f"{name},{'0,' * 200}\n" for name in names * 50 + others)})
    subprocess.run(["git", "init", "-q", near], check=True)
    kernel = start()
    kernel.cell("read_csv('train.csv')")
    assert set(contents(far.parent)) == {f"project/{name}" for name in (*names, "train.csv")}
    assert "such as ../beside.png, have not been sent" in kernel.said[-1]


@pytest.mark.parametrize("path", ["f'{root}/images/{id}.png'", "root / 'images' / name"])
def test_the_rest_of_a_large_directory_is_named_once_and_follows_later(start, near, far, path):
    write(near.parent / "data", dict.fromkeys(["train.csv", "images/1.png", "video"], ""))
    os.truncate(near / "../data/video", 300 << 20)
    kernel = start()
    for _ in range(2):
        kernel.cell("root = Path('../data')\nread_csv(root / 'train.csv')")
    assert sum("such as ../data/images/1.png, have not been sent" in text for text in kernel.said) == 1
    kernel.cell(f"imread({path})")
    assert set(contents(far.parent / "data")) == {"train.csv", "images/1.png"}


def test_a_directory_is_not_uploaded_in_order_to_be_removed(start, near, far):
    write(near, {".gitignore": "runs/", "runs/a/b": "1"})
    subprocess.run(["git", "init", "-q", near], check=True)
    kernel = start()
    kernel.sender.provide("remove", "runs", print)
    assert contents(far) == {}
    shutil.rmtree(far / "runs")
    kernel.collect()
    assert not (near / "runs").exists()


def state_in(home):
    return home.joinpath("agent", "work", ".lakeshore")


def prune(home):
    (state_in(home) / "kernel-copies.pruned").unlink()
    depot.prune_host(home / "agent")


def test_only_old_copies_that_nothing_uses_are_pruned(start, near, far, home, monkeypatch):
    write(near, {"of_job": "1"})
    manifest = Shipment(near, [], ["open('./of_job')"], kind="notebook").manifest
    write(near, {"data/a": "1", "changed": "1", "id_rsa": ""})
    kernel = start()
    assert depot.sent_bytes(home / "agent/kernels/a") == 3
    write(far, {"result": "host"})
    kernel.collect()
    kernel.close()
    write(far, {"changed": "host", "id_rsa": "host"})
    everything = contents(far)
    with monkeypatch.context() as patch:
        patch.setattr(depot, "KEPT_SECONDS", -60)
        prune(home)
    shutil.rmtree(home / "agent/kernels/a")
    prune(home)
    assert contents(far) == everything

    monkeypatch.setattr(depot, "KEPT_SECONDS", -60)
    with Copies(state_in(home), far, manifest, is_users=False).placed(None, print):
        prune(home)
    assert contents(far) == {"of_job": "1", "changed": "host", "id_rsa": "host", "result": "host"}
    assert not (far / "data").exists()
    start("b").collect()
    assert (far / "data/a").read_text() == (near / "data/a").read_text() == "1"


def test_the_record_is_shortened_under_its_readers(start, near, far, home):
    state = state_in(home)
    kernel = start()
    reader = KernelCopies(state)
    reader.refresh()
    for n in range(5):
        write(near, {"a": "1" * n})
        kernel.cell()
    prune(home)
    assert (state / "kernel-copies.jsonl").read_text().count(str(far / "a")) == 1
    reader.refresh()
    assert reader.is_copy(str(far / "a"))
    (near / "a").unlink()
    kernel.collect()
    assert contents(far) == contents(near) == {}


def test_only_recent_outputs_are_dropped_from_the_removed_files(start, near, far, home, monkeypatch):
    monkeypatch.setattr(removed, "_OUTPUT_BYTES", 0)
    write(near, {"notes": "1"})
    kernel = start()
    write(far, dict.fromkeys(["purged", "step-1/a", "step-2/a"], "1"))
    os.utime(far / "purged", (1, 1))
    kernel.collect()
    for name in ("notes", "purged", "step-1/a", "step-2/a"):
        (far / name).unlink()
        kernel.collect()
    assert set(contents(home / "removed")) == {"a/notes", "a/purged", "outputs/a/step-2/a"}
    assert any("now holds 2 B" in text for text in kernel.said)


def test_a_file_has_only_one_draft(near):
    drafts = Drafts("a")
    for name in "ab":
        drafts.place_of(near / name, f"{1 << 30} 1").write_text(name)
    assert drafts.start_of(near / "a", f"{1 << 30} 2") == 0
    assert list(contents(near).values()) == ["b"]


@pytest.mark.parametrize("name", ["store/.zarray", "runs/1/log", "a.ckpt"])
def test_the_kernel_keeps_a_hidden_or_excluded_file_that_it_wrote(start, near, far, name):
    write(near, {".lakeshoreinclude": "!runs/\n!*.ckpt"})
    kernel = start()
    (far / name).parent.mkdir(parents=True, exist_ok=True)
    kernel.collect()
    for text in ("1", "22"):
        (far / name).write_text(text)
        kernel.collect()
        kernel.collect()
        assert (far / name).read_text() == (near / name).read_text() == text
    start().collect()
    assert contents(far) == {name: "22"}
    assert kernel.said == []


def test_files_with_unusual_names_travel_in_both_directions(start, near, far):
    write(near, {f"{name}/{name}": name for name in UNUSUAL})
    kernel = start()
    assert contents(far) == contents(near)
    write(far, {f"small {name}/{name}": name for name in UNUSUAL})
    kernel.collect()
    assert contents(near) == contents(far)
    assert kernel.said == []


def test_a_name_with_a_control_character_is_reported(start, near, far, home):
    write(near, {"shots/10.00\x1bAM.png": "1"})
    start()
    index = depot.read_index(home / "agent/kernels/a/files.json")
    assert "control character" in index.withheld[f"{far}/shots/10.00?AM.png"]


def test_a_local_deletion_spares_what_the_kernel_has_changed(start, near, far):
    write(near, {"a": "1"})
    kernel = start()
    write(far, {"a": "22"})
    (near / "a").unlink()
    kernel.cell()
    assert contents(far) == {"a": "22"}
