"""What a resumed cell finds in its files. An attempt ends with its `with` block, as if it were killed."""

import contextlib
import csv
import gzip
import io
import os
import pickle
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from lakeshore import wire
from lakeshore.cells.resume.files import paths, set_aside, undo_log
from lakeshore.cells.resume.files.contents import FileContents
from lakeshore.cells.resume.files.handles import OpenFiles
from lakeshore.cells.resume.files.records import FileRecords
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.context import job_context, run
from lakeshore.shipping.manifest import Manifest, SentFile
from lakeshore.shipping.workspace import HostedJob, workspace
from lakeshore.tracking import accesses, native
from lakeshore.tracking.patches import reporting_looks
from lakeshore.tracking.reads import Reads
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source
from lakeshore.worker.os_process import process_token


class StartedAgain(BaseException):
    pass


class Job:
    """The session of all attempts, with a list as its journal."""

    shares_files = False

    def __init__(self):
        self.job = "job"
        self.cell = {"texts": [], "may_retry": False}
        self.inputs = []
        self.notes = []
        self.set_aside = []
        self.values = []
        self.sink = SimpleNamespace(
            remember=lambda value: self.values.append(wire.pack(value)),
            remembered=lambda: list(map(wire.unpack, self.values)),
            process=process_token(),
            has_own_checkpoints=False,
        )
        self._fence = 0
        self._saved = None

    def note(self, text):
        if text.startswith(set_aside.NOTE):
            folder = Path(text.rpartition(" in ")[2])
            self.set_aside += [(path.name, path.read_bytes()) for path in folder.rglob("*") if path.is_file()]
        else:
            self.notes.append(text)

    def start_again(self, reason):
        raise StartedAgain(reason)

    @contextlib.contextmanager
    def attempt(self):
        self._fence += 1
        self.is_resumed = self._saved is not None
        self.reads = Reads(lambda uses: None, [])
        with job_context(prefix="", root=None, invocation_id=self.job, fence=self._fence), reporting_looks():
            self._aspects = [FileContents(self), FileRecords(self)]
            with native.reporting(), self._aspects[0].watching():
                if self._saved is not None:
                    with accesses.unobserved():
                        for aspect, (objects, facts) in zip(self._aspects, self._saved):
                            aspect.prepare(facts)
                            aspect.restore(objects)
                else:
                    self._aspects[0].start()
                yield

    def save(self):
        with accesses.unobserved():
            self._saved = [(aspect.objects(), aspect.facts()) for aspect in self._aspects]
            self._aspects[0].stored()


@pytest.fixture
def job(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("LAKESHORE_HOME", str(tmp_path / "home"))
    return Job()


def append(name, text):
    with open(name, "a") as file:
        file.write(text)


def append_as_other_process(name, text):
    with accesses.unobserved():
        descriptor = os.open(name, os.O_WRONLY | os.O_APPEND)
        os.write(descriptor, text.encode())
        os.close(descriptor)


def files():
    return {str(path): path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def test_a_cell_that_only_reads_records_nothing(job):
    with job.attempt():
        assert not Path("log").exists()
    assert job.values == []
    assert not set_aside.backup_folder_of("job").exists()


def test_the_changes_before_the_first_snapshot_cost_one_commit(job):
    with job.attempt():
        append("log", "a")
        Path("log").rename("moved")
    assert len(job.values) == 1
    with job.attempt():
        assert files() == {}


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_whatever_is_undone_is_set_aside(job, has_snapshot):
    for name in ("log", "table"):
        Path(name).write_text("old")
    with job.attempt():
        if has_snapshot:
            job.save()
        append("log", "tail")
        Path("table").write_text("replaced")
        Path("new").write_text("created")
    with job.attempt():
        Path("new").touch(exist_ok=False)
    assert files() == {"log": b"old", "table": b"old", "new": b""}
    assert sorted(job.set_aside) == [("log", b"tail"), ("new", b"created"), ("table", b"replaced")]


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_the_lines_of_a_busy_log_are_counted_exactly(job, has_snapshot):
    os.mkdir("other")
    for name in ("own", "shared", "other/own"):
        append(name, "old")
    with job.attempt():
        if has_snapshot:
            job.save()
        for n in range(50):
            append("own", "é")
            append("shared", "y")
            if n == 30:
                append_as_other_process("shared", "x")
        with contextlib.chdir("other"):
            append("own", "y")
    with job.attempt():
        assert files() == {
            "own": b"old",
            "other/own": b"old",
            "shared": b"old" + 31 * b"y" + b"x" + 19 * b"y",
        }


def test_a_file_that_seeks_back_after_its_counted_writes_is_restored(job):
    with job.attempt(), open("data", "wb", buffering=0) as file:
        file.write(b"old")
        job.save()
        file.write(b"tail")
        file.seek(0)
        file.write(b"new")
    with job.attempt():
        assert files() == {"data": b"old"}


def test_a_snapshot_knows_the_files_beyond_the_limit_of_the_log(job, monkeypatch):
    monkeypatch.setattr(undo_log, "MOST_FILES", 2)
    with job.attempt():
        for n in range(9):
            Path(str(n)).write_text("x")
        job.save()
    os.remove("8")
    with pytest.raises(CannotResume, match="`8`"), job.attempt():
        pass


def test_what_cannot_be_set_aside_stays(job):
    with job.attempt():
        append("log", "paid")
    (set_aside.backup_root() / "set-aside").touch()
    with job.attempt():
        assert files() == {"log": b"paid"}


def test_a_restart_without_the_records_keeps_the_files_and_says_so(job):
    with job.attempt():
        append("log", "a")
    set_aside.discard("job")
    with job.attempt():
        assert files() == {"log": b"a"}
    assert len(job.notes) == 1


@pytest.mark.parametrize("moment", ["between its lines", "after its last line", "after a command"])
def test_a_file_that_another_process_has_extended_is_kept_and_named(job, moment):
    with job.attempt():
        append("shared", "1")
        append("own", "1")
        job.save()
        append("own", "2")
        append("shared", "2")
        if moment == "after a command":
            subprocess.run("echo 3 >> shared; echo 3 >> own", shell=True, check=True)
        append_as_other_process("shared", "x")
        if moment == "between its lines":
            append("shared", "3")
    before = Path("shared").read_bytes()
    with job.attempt():
        assert files() == {"shared": before, "own": b"1"}
    (note,) = job.notes
    assert "`shared`" in note and "`own`" not in note


def test_two_crashes_after_one_snapshot_undo_everything_twice(job):
    def change():
        append("log", "2")
        Path("log").rename("folder/log")
        append("log", "new")
        Path("large").write_bytes(b"torn")
        Path("latest").unlink()
        Path("latest").symlink_to("large")
        os.rename("folder", "moved")
        with open("new", "x") as file:
            file.write("new")

    with job.attempt():
        append("log", "1")
        Path("folder").mkdir()
        Path("folder/inner").write_text("inner")
        Path("large").write_bytes(bytes(5_000_000))
        Path("large").chmod(0o640)
        Path("latest").symlink_to("folder/inner")
        job.save()
        saved = files()
        change()
        assert Path("large").stat().st_mode & 0o777 == 0o640
    for _ in range(2):
        with job.attempt():
            with accesses.unobserved():
                assert files().items() >= saved.items()
            assert os.readlink("latest") == "folder/inner"
            change()
    assert Path("moved/log").read_text() == "12"
    assert job.notes == []


def test_markers_stay_and_code_that_expects_them_gets_its_error(job):
    with job.attempt():
        job.save()
        Path("file").touch()
        os.mkdir("folder")
    with job.attempt():
        assert os.path.exists("file") and os.path.exists("folder")
        for source in ("os.mkdir('folder')", "open('file', 'x')"):
            names = {"os": os, "__name__": "__main__"}
            exec(f"try:\n    {source}\nexcept FileExistsError:\n    existed = True", names)
            assert names["existed"]
    assert job.notes == []


def cell_finds(path):
    return eval(f"os.path.exists({path!r})", {"os": os, "__name__": "__main__"})


def test_a_result_of_the_lost_part_is_set_aside_if_the_cell_looks_for_it(job):
    with job.attempt():
        job.save()
        Path("result").write_text("done")
    with job.attempt():
        job.save()
    assert "has left `result`" in job.notes.pop()
    time.sleep(2 * paths.CLOCK_NS / 1e9)
    with job.attempt():
        assert not cell_finds("result")
    assert (job.set_aside, job.notes) == ([("result", b"done")], [])


def test_a_result_of_the_lost_part_is_named_if_it_may_have_been_written_again(job):
    with job.attempt():
        job.save()
        Path("result").write_text("done")
    with job.attempt():
        with accesses.unobserved():
            Path("result").write_text("again")
        assert cell_finds("result")
    assert "found `result`" in job.notes[0]


@pytest.mark.parametrize("use", ["read", "overwrite", "ignore"])
def test_a_file_without_a_backup_matters_only_until_it_is_overwritten(job, use):
    with job.attempt():
        Path("best").write_text("good")
        job.save()
        Path("best").write_text("to")
    set_aside.discard("job")
    with job.attempt():
        if use == "read":
            with pytest.raises(StartedAgain, match="`best`"):
                Path("best").read_text()
        if use != "ignore":
            Path("best").write_text("better")
            assert Path("best").read_text() == "better"
    assert len(job.notes) == (use == "ignore")


@pytest.mark.parametrize("damage", [os.remove, lambda name: os.truncate(name, 1)])
def test_a_cell_cannot_resume_after_its_machine_has_lost_data(job, damage):
    with job.attempt():
        append("log", "12")
        job.save()
    damage("log")
    with pytest.raises(CannotResume, match="`log`"), job.attempt():
        pass


def test_too_many_changes_are_named(job, monkeypatch):
    monkeypatch.setattr(undo_log, "MOST_FILES", 2)
    with job.attempt():
        job.save()
        for n in range(9):
            Path(str(n)).touch()
    assert len(job.values) == 3
    with job.attempt():
        assert len(job.notes) == 1


@pytest.mark.slow
def test_files_that_native_code_has_overwritten_are_restored(job):
    torch = pytest.importorskip("torch")
    with job.attempt():
        torch.save(torch.zeros(2), "best.pt")
        job.save()
        torch.save(torch.ones(9), "best.pt")
        subprocess.run("echo 1 >> log; echo 1 | tee -a 'other log'", shell=True, check=True)
    with job.attempt():
        assert torch.load("best.pt").tolist() == [0, 0]
        assert os.stat("log").st_size == os.stat("other log").st_size == 0
    assert job.notes == []


def test_the_keys_of_an_earlier_attempt_count_as_written(job):
    with job.attempt():
        path = run.write("out/model.bin")
        job.save()
    with job.attempt():
        assert run.written() == {"out/model.bin": path}


def test_on_a_host_a_resumed_job_keeps_and_reports_the_files_of_all_attempts(job, tmp_path):
    def sent(data):
        return SentFile(name_of(Source.of(data)), 2e9, False, data)  # the notebook's clock is far ahead

    manifest = Manifest(files={"state": sent(b"sent"), "removed": sent(b"sent"), "input": sent(b"sent")})
    Path("state").write_bytes(b"sent")
    Path("older").write_text("of another job")
    reports = []
    hosted = HostedJob(
        options={"files": manifest.packed()},
        submitted_from="/laptop",
        is_in_users_folder=False,
        root=tmp_path,
        notebook_folders=tmp_path / "folders",
        mount=None,
        open_content=None,
        note=job.note,
        report=reports.append,
        store=lambda path, key: True,
        is_forked=lambda: False,
        remember=job.sink.remember,
        remembered=job.sink.remembered,
    )
    with workspace(hosted), job.attempt():
        Path("state").write_text(Path("older").read_text())
        Path("removed").unlink()
        Path("first").write_text("1")
        job.save()
        Path("marker").touch()
    reports.clear()
    with workspace(hosted), job.attempt():
        assert Path("state").read_text() == "of another job"
        assert not Path("removed").exists()
        Path("second").write_text(Path("first").read_text())
    _, found, written = reports
    assert found["found"] == ["older"]
    assert sorted(name for name, *_ in written["written"]) == ["first", "marker", "second", "state"]
    assert job.notes == []


def rebuilt(value):
    aspect = OpenFiles(None)

    class Pickler(pickle.Pickler):
        def reducer_override(self, obj):
            rebuild = aspect.reduce(obj)
            return NotImplemented if rebuild is None else (rebuild.function, rebuild.arguments)

    data = io.BytesIO()
    Pickler(data).dump(value)
    return pickle.loads(data.getvalue())


@pytest.mark.parametrize("newline", [None, "", "\n", "\r\n"])
@pytest.mark.parametrize(
    ("opener", "encoding", "n_lines"),
    [(open, "utf-8", 9000), (open, "utf-8-sig", 2), (open, "utf-16", 900), (gzip.open, "utf-8", 900)],
)
def test_a_text_file_continues_within_a_loop_over_it(job, opener, encoding, n_lines, newline):
    with opener("text", "wt", encoding=encoding, newline="") as file:
        file.writelines(f"é€{n}" + ["\r\n", "\n", "\r"][n % 3] for n in range(2 * n_lines + 9))
    with opener("text", "rt", encoding=encoding, newline=newline) as file:
        expected = list(file)
    n_read = n_lines // 2
    with opener("text", "rt", encoding=encoding, newline=newline) as file:
        for _ in range(n_read):
            next(file)
        with rebuilt(file) as again:
            assert list(again) == expected[n_read:]
        assert list(file) == expected[n_read:]


def test_readers_writers_and_temporary_files_continue(job):
    with tempfile.NamedTemporaryFile("w+", newline="", dir=".") as file:
        writer = csv.writer(file, delimiter=";")
        writer.writerows([["n"], [1]])
        again, writer = rebuilt((file, writer))
        writer.writerow([2, "a\nb"])
        again.seek(0)
        reader = csv.DictReader(again.file, delimiter=";")
        assert next(reader) == {"n": "1"}
        again._closer.delete = False
        last, reader = rebuilt((again, reader))
        assert list(reader) == [{"n": "2", None: ["a\nb"]}]
        assert reader.line_num == 4
        again.close()
        last.close()


def test_the_stream_of_the_job_is_rebuilt_while_the_cell_redirects_it():
    stream = sys.stdout
    aspect = OpenFiles(None)
    with contextlib.redirect_stdout(io.StringIO()):
        rebuild = aspect.reduce(stream)
        assert rebuild.function(*rebuild.arguments) is stream


def test_a_reader_does_not_continue_in_a_file_that_has_changed(job):
    Path("data").write_text("old")
    with open("data", "rb", buffering=0) as file:
        rebuild = OpenFiles(None).reduce(file)
    Path("data").write_text("newer")
    with pytest.raises(CannotResume, match="`data`"):
        rebuild.function(*rebuild.arguments)


@pytest.mark.parametrize("opener", [tempfile.TemporaryFile, lambda: gzip.open("log.gz", "wt")])
def test_files_that_cannot_be_opened_again_are_obstacles(job, opener):
    with opener() as file, pytest.raises(Obstacle):
        rebuilt(file)


@pytest.mark.parametrize("mode", ["a", "w"])
def test_a_file_that_cannot_be_restored_is_named_and_never_read(job, mode):
    Path("table").write_text("old")
    with job.attempt():
        job.save()
        with open("table", mode) as file:
            file.write("of the lost part")
    left = files()
    (set_aside.backup_root() / "set-aside").touch()  # as on a full disk, nothing can be set aside
    with job.attempt():
        pass
    assert "`table` changed after the cell's snapshot, and could not be restored" in "".join(job.notes)
    with pytest.raises(StartedAgain, match="`table`, which is no longer as it was"), job.attempt():
        Path("table").read_text()
    assert files() == left
