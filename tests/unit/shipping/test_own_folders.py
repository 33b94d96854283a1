"""The directories of a sweep's jobs, on a disk that cannot clone files."""

import contextlib
import contextvars
import ctypes
import errno
import os
import random
import shutil
from pathlib import Path

import pytest
from support.long_form import LONG

from lakeshore.base import copying
from lakeshore.errors import TransportError
from lakeshore.operations.members import Members
from lakeshore.shipping.own_folders import baseline
from lakeshore.shipping.own_folders.loading import compare
from lakeshore.shipping.own_folders.publishing import publish_live
from lakeshore.shipping.own_folders.running import SweptJob, current, own_folder, tree_for

NAMES = ["a", "b", "d", "d/a", "d/e", "d/e/a", "f", "f/a"]


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.setattr(copying, "clone", lambda *_: False)
    monkeypatch.setattr(baseline, "COPIED_BYTES", 0)
    (tmp_path / "project/d/e").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    for name in ("a", "d/a", "d/e/a"):
        Path(name).write_text(f"old {name}\n")
    return tmp_path / "project"


class Sweep:
    def __init__(self, home="../home"):
        self.members = Members.new([""] * 3, None, [])
        self.home = Path(home).resolve()
        self.notes = []

    def run(self, number, work):
        """Run a function as an attempt of a job. Return the job's directory and the function's result."""
        option = {"area": None, "store": None, "leftovers": []}
        id = self.members.ids()[number]
        swept = SweptJob(id, option, self.members, self.notes.append, repr, bool)

        def attempt():
            tree = tree_for(swept, self.home)
            with own_folder(swept, tree):
                return tree.job, work()

        return contextvars.copy_context().run(attempt)


def contents():
    return {str(path): path.read_text() for path in Path().rglob("*") if path.is_file()}


def append(name, text):
    with Path(name).open("a") as file:
        file.write(text)


def change_files(seed):
    draw = random.Random(seed)
    for _ in range(12):
        path, other = map(Path, draw.sample(NAMES, 2))
        text = str(draw.random())
        steps = [(path.write_text, text)] * 3 + [(path.replace, other), (shutil.copy, path, other)]
        function, *arguments = draw.choice([*steps, (path.unlink,), (path.mkdir,), (shutil.rmtree, path)])
        with contextlib.suppress(OSError):
            function(*arguments)
    return contents()


def fail_with(code):
    def fail(*_, **__):
        raise OSError(code, os.strerror(code))

    return fail


@pytest.mark.variants(first=4)
@pytest.mark.slow
@pytest.mark.parametrize("has_hard_links", [True, False])
@pytest.mark.parametrize("seed", range(100 if LONG else 10))
def test_each_job_equals_a_run_in_a_copy_and_can_be_loaded(here, monkeypatch, seed, has_hard_links):
    if not has_hard_links:
        monkeypatch.setattr(os, "link", fail_with(errno.EXDEV))
    expected = []
    for number in range(3):
        with contextlib.chdir(shutil.copytree(here, here.with_name(str(number)))):
            expected.append(change_files(3 * seed + number))
    sweep = Sweep()
    runs = [sweep.run(number, lambda n=number: change_files(3 * seed + n)) for number in range(3)]
    assert [seen for _, seen in runs] == expected
    for job, seen in runs * 2:
        found = compare(job, load=True)
        assert found.kept == []
        written = seen.keys() & job.record.changes.keys() - found.problems.keys()
        assert {name: seen[name] for name in written}.items() <= contents().items()
        for name in seen.keys() & found.problems.keys():  # another job has a directory in place of a file
            assert Path(name).is_dir() or not Path(name).parent.is_dir()


def test_a_file_that_is_rewritten_during_its_live_copy_ends_with_its_last_content(monkeypatch):
    copy_times = shutil.copystat

    def rewrite_first(source, target, **options):
        Path(source).write_text("epoch 3")
        copy_times(source, target, **options)

    def train():
        Path("best.txt").write_text("epoch 2")
        with monkeypatch.context() as patch:
            patch.setattr(shutil, "copystat", rewrite_first)
            publish_live(current.get().tree, ["best.txt"])

    job, _ = Sweep().run(0, train)
    assert Path("best.txt").read_text() == "epoch 3"
    compare(job, load=True)
    assert Path("best.txt").read_text() == "epoch 3"


def test_rows_that_a_later_attempt_takes_back_leave_the_merged_file():
    def first():
        append("rows.csv", "n\n0\nlost 0\n")
        publish_live(current.get().tree, ["rows.csv"])
        raise KeyError

    def second():
        with Path("rows.csv").open("r+") as file:
            file.truncate(4)
        append("rows.csv", "00\n")

    sweep = Sweep()
    with pytest.raises(KeyError):
        sweep.run(0, first)
    sweep.run(1, lambda: append("rows.csv", "n\n1\n"))
    sweep.run(0, second)
    assert sorted(Path("rows.csv").read_text().split()) == ["0", "00", "1", "n"]


def test_a_write_that_was_not_intercepted_is_named():
    job, _ = Sweep().run(0, lambda: ctypes.CDLL(None).truncate(b"d/a", ctypes.c_long(0)))
    (note,) = compare(job, load=True).notes
    assert note.startswith("d/a was changed in place")


def test_load_names_a_file_that_only_another_job_has_replaced():
    sweep = Sweep()
    sweep.run(0, lambda: Path("a").write_text("new"))
    job, _ = sweep.run(1, contents)
    (note,) = compare(job, load=True).notes
    assert note.startswith("a was written by another job")


def test_load_restores_an_input_that_only_another_job_has_replaced():
    sweep = Sweep()
    writer, _ = sweep.run(0, lambda: Path("a").write_text("new"))
    reader, _ = sweep.run(1, contents)
    assert compare(reader, load=True, read=[reader.project / "a"]).notes == []
    assert Path("a").read_text() == "old a\n"
    compare(writer, load=True)
    assert Path("a").read_text() == "new"


def test_a_full_disk_fails_the_job_and_spares_the_users_file(monkeypatch):
    monkeypatch.setattr(shutil, "copy2", fail_with(errno.ENOSPC))
    with pytest.raises(TransportError):
        Sweep().run(0, lambda: append("a", "new"))
    assert Path("a").read_text() == "old a\n"


def test_tools_and_the_largest_directory_are_shared(monkeypatch):
    monkeypatch.setattr(baseline, "MOST_ENTRIES", 80)
    for name in (".git/HEAD", "env/pyvenv.cfg", *(f"images/{n}" for n in range(100))):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).touch()
    shutil.rmtree("d/e")
    sweep = Sweep(home="home")
    _, links = sweep.run(0, lambda: sorted(str(path) for path in Path().rglob("*") if path.is_symlink()))
    assert links == [".git", "env", "home/sweeps", "images"]
    assert "share images" in sweep.notes[0]


def test_links_within_the_directory_lead_to_the_jobs_own_files(here):
    Path("relative").symlink_to("a")
    Path("absolute").symlink_to(here / "d")
    before = contents()
    job, _ = Sweep().run(0, lambda: [Path(name).write_text("new") for name in ("relative", "absolute/a")])
    assert contents() == before
    assert compare(job, load=True).loaded == ["a", "d/a"]


def test_a_directory_beside_the_project_can_be_replaced():
    def replace():
        shutil.rmtree("../out")
        Path("../out/new").mkdir(parents=True)

    Path("../out/old").mkdir(parents=True)
    Sweep().run(0, replace)
    assert [path.name for path in Path("../out").iterdir()] == ["new"]
