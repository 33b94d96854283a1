"""Each job keeps its version of a key, and programs that share keys on purpose keep working."""

import collections
import contextlib
import io
import json
import os
import queue
import random
import re
import shutil
import threading

import pytest
from support.long_form import LONG, new_seeds
from support.small_disk import mounted

from lakeshore import (
    Dispatch,
    HttpDispatch,
    KeyContractError,
    SyncQueue,
    result_of,
    run,
    run_worker,
    settings,
    thunk,
)
from lakeshore.base import copying
from lakeshore.cli.app import run as cli
from lakeshore.errors import DispatchError
from lakeshore.keys import KeyNotFound
from lakeshore.operations.left_files import FilePruning
from lakeshore.outputs import location
from lakeshore.outputs.records import Author
from lakeshore.outputs.writing import Writer
from lakeshore.planes.store_names import store_of
from lakeshore.server import Options, create_app
from lakeshore.server.run import background

STEPS = {}
both_planes = pytest.mark.parametrize(
    "lab", ["local", pytest.param("server", marks=pytest.mark.slow)], indirect=True
)


def obey(*results):
    """Carry out the test's steps, until one is a result or an error."""
    steps, answers = STEPS[run.invocation_id]
    while callable(step := steps.get(timeout=60)):
        try:
            answers.put(step())
        except Exception as error:
            answers.put(error)
    if isinstance(step, Exception):
        raise step
    return step


class Job:
    """A job in its own worker thread, which the test drives step by step."""

    def __init__(self, lab, *arguments):
        self.lab = lab
        self.id = lab.q.submit(thunk(obey, *arguments))
        self.steps, self.answers = STEPS[self.id] = queue.Queue(), queue.Queue()

    def start(self, root):
        options = {
            "once": True,
            "root": root,
            "retries": 0,
            "registry": {"obey": obey},
            "allow_pickled": True,
        }
        self.thread = threading.Thread(target=run_worker, args=[self.lab.q], kwargs=options, daemon=True)
        self.thread.start()
        self.do(int)
        return self

    def retry(self, root=None):
        assert self.lab.q.plane.requeue(self.id)
        return self.start(root or self.lab.root)

    def do(self, step):
        self.steps.put(step)
        answer = self.answers.get(timeout=60)
        if isinstance(answer, Exception):
            raise answer
        return answer

    def write(self, text, key="model", mode="w"):
        def step():
            with run.write(key).open(mode) as file:
                file.write(text)

        self.do(step)
        return self

    def fill(self, **files):
        self.do(lambda: [(run.write("out", dir=True) / name).write_text(files[name]) for name in files])
        return self

    def end(self, result="model"):
        self.steps.put(result)
        self.thread.join()
        if not isinstance(result, Exception):
            assert self.lab.q.result(self.id) == result
        return self

    def fail(self):
        return self.end(ValueError("failed"))

    def fetch(self, key="model", dest=None):
        return content(self.lab.q.fetch(self.id, key, dest))


class Lab:
    def __init__(self, plane, address, root):
        self.q, self.address, self.root = SyncQueue("q", dispatch=plane), address, root

    def job(self, root=None):
        return Job(self).start(root or self.root)

    def prune(self, *options):
        return cli(["prune", *options, "--plane", self.address])

    def copies_of(self, text):
        files = [path for path in self.root.parent.rglob("*") if path.is_file() and "sqlite" not in path.name]
        return len({path.stat().st_ino for path in files if path.read_bytes() == text.encode()})


def content(path):
    return {each.name: content(each) for each in path.iterdir()} if path.is_dir() else path.read_text()


@pytest.fixture
def lab(request, tmp_path, home, monkeypatch):
    kind = getattr(request, "param", "local")
    root = tmp_path / "project"
    (root / ".lakeshore-outputs" if kind == "in root" else root).mkdir(parents=True)
    monkeypatch.chdir(root)
    with contextlib.ExitStack() as stack:
        address = str(tmp_path / "jobs.sqlite")
        plane = stack.enter_context(Dispatch(address))
        if kind == "server":
            address = stack.enter_context(background(create_app(plane, Options(auth=False))))
            plane = stack.enter_context(contextlib.closing(HttpDispatch(address)))
        yield Lab(plane, address, root)
        while STEPS:  # a test that has failed leaves jobs running
            steps, _ = STEPS.popitem()[1]
            steps.put(ValueError("the test is over"))


def test_the_only_writer_of_a_key_has_one_file_at_the_shared_path_even_after_a_retry(lab):
    job = lab.job().write("first").fail().retry()
    assert job.do(lambda: run.write("model")) == lab.root / "model"
    assert lab.q.fetch(job.end().id, "model") == lab.root / "model"
    assert (content(lab.root), lab.copies_of("first")) == ({"model": "first"}, 1)


@pytest.mark.parametrize(
    "lab", ["local", "in root", pytest.param("server", marks=pytest.mark.slow)], indirect=True
)
def test_jobs_keep_their_versions_in_turn_and_at_once(lab):
    jobs = [lab.job().write("0").end(), *(lab.job().write(text) for text in "123")]
    assert jobs[2].do(lambda: run.read("model").read_text()) == "2"
    for n in (2, 1, 3):
        jobs[n].end()
    assert content(lab.root / "model") == "3"
    jobs.append(lab.job().write("4").end())
    assert [job.fetch() for job in jobs] == list("01234")


def objections_of_reader(lab, senders, key, root=None):
    reader = Job(lab, result_of([job.id for job in senders])).start(root or lab.root)

    def read():
        try:
            return str([run.read(key), run.read(key)])
        except KeyContractError as error:
            return str(error)

    raised = reader.do(read)
    logged = str(list(lab.q.logs(reader.end(None).id)))
    return re.findall(r"not the version that job (\w+)", raised if len(senders) == 1 else logged)


@both_planes
def test_a_job_cannot_read_another_version_than_it_has_received(lab):
    first, last = (lab.job().write(text).fill(a=text).end(["model", "out"]) for text in "12")
    for key in ("model", "out", "out/a"):
        assert objections_of_reader(lab, [first], key) == [first.id]
        assert objections_of_reader(lab, [last], key) == []
    assert objections_of_reader(lab, [first, last], "model") == [first.id]
    assert objections_of_reader(lab, [lab.job().end("model")], "model") == []
    assert objections_of_reader(lab, [last, lab.job().fill(b="3").end("out")], "out") == []


def test_a_job_can_receive_a_graph_with_cycles(lab):
    def graph():
        node = collections.OrderedDict()
        node.update(dict.fromkeys(range(30), node))
        return node

    with lab.q.worker(allow_pickled=True):
        job = lab.q.submit(thunk(len, result_of(lab.q.submit(thunk(graph)))))
        assert lab.q.result(job, timeout=60) == 30


@pytest.mark.slow
@pytest.mark.parametrize("lab", ["server"], indirect=True)
def test_a_job_cannot_read_a_downloaded_or_outdated_version(lab, tmp_path):
    first = lab.job().write("1").end()
    last = lab.job(tmp_path / "second").write("2").end()
    assert objections_of_reader(lab, [last], "model") == [last.id]
    assert objections_of_reader(lab, [first], "model", tmp_path / "third") == [first.id]
    assert objections_of_reader(lab, [last], "model", tmp_path / "fourth") == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", new_seeds(100) if LONG else [0, 379808215])
def test_any_order_of_writes_failures_retries_and_deletions(lab, seed):
    chance = random.Random(seed)
    running, failed, files, keys = [], [], {}, {}
    for n in range(80):
        action = chance.choice(["start", "retry", "write", "write", "fill", "end", "fail", "delete"])
        if action == "retry" and failed:
            job = failed.pop(0).retry()
            running.append(job)
            for name, text in files[job].items():
                assert job.do(lambda name=name: content(run.read(name))) == text
        elif action == "start" or not running:
            running.append(job := lab.job())
            files[job], keys[job] = {}, set()
        elif action in ("write", "fill"):
            job, name = chance.choice(running), chance.choice(["out/a", "out/b", "model"])
            if action == "fill" and name != "model":
                keys[job.fill(**{name[-1]: f"{n:02}"})].add("out")
            else:
                keys[job.write(f"{n:02}", name)].add(name)
            files[job][name] = f"{n:02}"
        elif action == "fail":
            failed.append(running.pop(chance.randrange(len(running))).fail())
        elif action == "end":
            job = running.pop(chance.randrange(len(running)))
            job.end(sorted(keys[job]))
        elif ended := [job for job in files if job not in running + failed]:
            del files[job := chance.choice(ended)]
            lab.q.delete(job.id)
            FilePruning.measure(lab.q.plane, lab.root, None).delete_files(lab.q.plane, lab.root)
        for job in chance.sample(list(files), min(2, len(files))):
            assert {name: job.fetch(name) for name in files[job]} == files[job], (n, action)
    for job in running:
        job.end(sorted(keys[job]))
    assert {job: {name: job.fetch(name) for name in files[job]} for job in files} == files


def test_versions_with_equal_sizes_and_times_are_told_apart(lab):
    def start(text):
        job = lab.job().fill(a=text)
        job.do(lambda: os.utime(run.read("out/a"), (1, 1)))
        return job

    jobs = [start("0").end("out"), start("1").end("out")]
    jobs += [job.end("out") for job in [start("2"), start("3"), start("4")]]
    assert [job.fetch("out/a") for job in jobs] == list("01234")


@both_planes
def test_jobs_fill_one_directory_together(lab, tmp_path):
    first, second = lab.job().fill(a="1", same="1"), lab.job().fill(b="2", same="2")
    second.end("out")
    first.end("out")
    assert [first.fetch("out"), second.fetch("out")] == [{"a": "1", "same": "1"}, {"b": "2", "same": "2"}]
    reader = lab.job(tmp_path / "elsewhere" if "://" in lab.address else None)
    assert reader.do(lambda: content(run.read("out"))) == {"a": "1", "b": "2", "same": "1"}
    reader.end(None)


def test_the_files_of_a_finished_job_can_be_read_while_another_job_has_their_directory(lab):
    slow = lab.job().fill(a="1")
    lab.job().write("2", "out/b").end("out/b")
    assert run.read("out/b").read_text() == "2"
    slow.end("out")


@both_planes
def test_a_reader_gets_the_file_of_a_finished_job_instead_of_one_that_is_being_written(lab):
    slow = lab.job().write("half")
    lab.job().write("whole").end()
    path = run.read("model")
    slow.end()
    assert content(path) == "whole"


@both_planes
@pytest.mark.parametrize("is_absolute", [False, True])
@pytest.mark.parametrize("name", ["step", "step-{}"])
def test_a_link_to_a_checkpoint_leads_to_the_version_of_its_job(lab, name, is_absolute):
    def link(n):
        target = run.write(name.format(n))
        run.write("latest").unlink(missing_ok=True)
        run.write("latest").symlink_to(target if is_absolute else target.name)

    jobs = {}
    for numbers in ("0", "1", "23", "4"):
        jobs |= {n: lab.job().write(n, name.format(n)) for n in numbers}
        for n in reversed(numbers):
            jobs[n].do(lambda n=n: link(n))
        for n in numbers:
            jobs[n].end([name.format(n), "latest"])
        assert ((lab.root / "latest").is_symlink(), content(lab.root / "latest")) == (True, n)
    lab.job().write("through the link", "latest").end("latest")
    assert [job.fetch("latest") + job.fetch(name.format(n)) for n, job in jobs.items()] == [
        2 * n for n in jobs
    ]


@both_planes
def test_a_link_at_the_shared_path_leads_to_the_jobs_own_file(lab):
    other, job = lab.job().write("other"), lab.job()
    job.do(lambda: run.write("latest").symlink_to("model"))
    job.write("mine").end(["latest", "model"])
    assert [job.fetch("latest"), other.end().fetch()] == ["mine", "other"]


def test_an_absolute_link_stays_within_a_fetched_directory(lab):
    job = lab.job().fill(a="1")
    (lab.root / "out/link").symlink_to(lab.root / "out/a")
    job.end("out")
    lab.job().fill(a="2").end("out")
    assert job.fetch("out") == {"a": "1", "link": "1"}


def test_a_file_beside_a_key_reaches_the_root(lab):
    first, second = lab.job().write("1"), lab.job().write("2")
    second.do(lambda: run.write("model").with_name("data").write_text("2"))
    second.end()
    first.end()
    assert content(lab.root) == {"model": "1", "data": "2"}


@pytest.mark.slow
@both_planes
def test_prune_spares_the_users_files_that_jobs_have_extended_or_linked(lab, capsys):
    (lab.root / "data").mkdir()
    for name in ("rows", "data/a"):
        (lab.root / name).write_text("0")
    for text in "12":
        lab.job().write(text, "rows", "a").write(text).end(["rows", "model"])
    job = lab.job()
    job.do(lambda: run.write("link").symlink_to("data"))
    job.end("link")
    assert lab.prune("--files", "--older-than", "0s", "--yes") == 0
    assert "\n  model" in capsys.readouterr().err
    assert content(lab.root) == {"rows": "012", "data": {"a": "0"}, "link": {"a": "0"}}


def test_a_directory_includes_the_keys_within_it(lab):
    other = lab.job().write("2", "out/b")
    job = lab.job().write("1", "out/a").fill(b="1").write("1", "out/c").end(["out", "out/a", "out/c"])
    assert (job.fetch("out"), other.end("out/b").fetch("out/b")) == (dict.fromkeys("abc", "1"), "2")


@both_planes
def test_jobs_append_to_one_table_together(lab):
    first, second = (lab.job().write("lr\n", "all.csv").write(f"{n}\n", "all.csv", "a") for n in (1, 2))
    second.end("all.csv")
    first.end("all.csv")
    lab.job().write("3\n", "all.csv", "a").end("all.csv")
    assert content(lab.root / "all.csv") == "lr\n1\n2\n3\n"
    assert [first.fetch("all.csv"), second.fetch("all.csv")] == ["lr\n1\n", "lr\n2\n"]


@both_planes
@pytest.mark.parametrize("is_running", [False, True])
def test_a_retry_finds_its_own_file_after_another_job(lab, is_running):
    job = lab.job().write("mine").fail()
    other = lab.job().write("other")
    if not is_running:
        other.end()
    assert job.retry().write("!", mode="a").end().fetch() == "mine!"
    assert (other.end() if is_running else other).fetch() == "other"


@pytest.mark.parametrize(
    ("key", "mode", "expected"),
    [("model", "w", "a1\na2\n"), ("model", "a", "a1\nb\na2\n"), ("all.csv", "w", "b\na1\na2\n")],
)
def test_a_retry_adds_its_end_only_to_a_file_that_has_its_beginning(lab, key, mode, expected):
    job = lab.job().write("a1\n", key, mode).fail()
    other = lab.job().write("b\n", key, mode)
    job.retry().write("a2\n", key, "a")
    other.end(key)
    assert (job.end(key).fetch(key), content(lab.root / key)) == ("a1\na2\n", expected)


def test_a_key_that_is_a_hard_link_to_another_keeps_its_version(lab):
    def link():
        run.write("best").unlink(missing_ok=True)
        run.write("best").hardlink_to(run.write("model"))

    jobs = []
    for text in "123":
        jobs.append(lab.job().write(text))
        jobs[-1].do(link)
        jobs[-1].end(["model", "best"])
    assert [job.fetch() + job.fetch("best") for job in jobs] == ["11", "22", "33"]


def test_fetching_warns_of_a_file_that_was_written_without_a_key(lab, caplog):
    for name in ("input", "plain"):
        (lab.root / name).write_text("old")
        os.utime(lab.root / name, (1, 1))
    first, second = lab.job(), lab.job()
    for job in (first, second):
        job.do(lambda job=job: (lab.root / "plain").write_text(job.id))
    first.end(["plain", "input"])
    second.end("plain")
    assert (first.fetch("input"), caplog.text) == ("old", "")
    first.fetch("plain")
    assert f"no record that job {first.id} wrote" in caplog.text


def test_fetching_a_directory_names_the_other_files_of_the_destination(lab, tmp_path, caplog):
    first, second = lab.job().fill(a="1"), lab.job().fill(b="2")
    assert (first.end("out").fetch("out", tmp_path), caplog.text) == ({"a": "1"}, "")
    assert second.end("out").fetch("out", tmp_path) == {"a": "1", "b": "2"}
    assert f"still has a, which job {second.id} did not write" in caplog.text


def test_the_error_for_an_edited_version_names_the_file_that_was_edited(lab, monkeypatch):
    monkeypatch.setattr(copying, "clone", lambda source, target: False)  # a clone would keep the version
    first, _ = (lab.job().write(text).end() for text in "12")
    path = lab.q.fetch(first.id, "model")
    path.write_text("edited")
    with pytest.raises(KeyNotFound, match=re.escape(repr(str(path)))):
        first.fetch()


def test_a_retry_that_has_saved_a_path_waits_for_it(lab):
    job = lab.job().write("mine")
    job.do(lambda: run.checkpoint(str(run.write("model"))))
    job.fail()
    other = lab.job().write("other")
    lab.q.plane.requeue(job.id)
    retrying = threading.Thread(target=job.start, args=[lab.root])
    retrying.start()
    assert any(f"waiting for job {other.id}" in str(item) for item in lab.q.logs(job.id, timeout=60))
    other.end()
    retrying.join()
    assert content(lab.root / "model") == "mine"
    assert [job.end().fetch(), other.fetch()] == ["mine", "other"]


def test_the_job_of_another_slurm_node_holds_its_key_until_its_allocation_ends(lab, monkeypatch):
    location.prepare(lab.root)
    monkeypatch.setattr(settings, "allocation", lambda: "1")
    first = lab.job().write("1")
    for alive in lab.root.glob(".lakeshore-outputs/attempts/*/alive-*"):
        alive.unlink()
        alive.touch()  # as on Lustre with `localflock`, the other node sees no lock
    monkeypatch.setattr(settings, "allocation", lambda: "2")
    second = lab.job().write("2").end()
    assert content(lab.root / "model") == "1"
    location.forget_ended_writers(lab.root, ["2"])
    assert content(run.read("model")) == "2"
    assert [first.fail().fetch(), second.fetch()] == ["1", "2"]


def test_a_worker_that_has_lost_its_claim_does_not_replace_the_version_of_the_retry(lab):
    job = lab.job().fail().retry().write("retry").end()
    author = Author(job.id, store_of(lab.q.plane), 1)
    late = Writer(lab.root, author, may_continue=False, is_pinned=False, note=print)
    late.place("model").write_text("late")
    assert job.fetch() == "retry"
    late.close(has_succeeded=True, is_uploaded=False)
    assert job.fetch() == "retry"


def test_a_retry_respects_that_the_user_has_deleted_its_file(lab):
    job = lab.job().write("damaged").fail()
    (lab.root / "model").unlink()
    assert job.retry().write("new", mode="a").end().fetch() == "new"


@pytest.mark.slow
@pytest.mark.parametrize("lab", ["server"], indirect=True)
def test_a_retry_on_another_machine_reads_its_own_checkpoint(lab, tmp_path):
    job = lab.job().write("a")
    for root, expected in ((tmp_path / "elsewhere", "a"), (lab.root, "ab")):
        job.do(lambda: run.checkpoint("model"))
        job.fail()
        lab.job(root).write("other").end()
        assert job.retry(root).do(lambda: run.read("model").read_text()) == expected
        job.write("b", mode="a")
    assert job.end().fetch() == "abb"


@pytest.mark.slow
@pytest.mark.parametrize("lab", ["server"], indirect=True)
def test_the_files_of_an_older_attempt_do_not_replace_those_from_another_machine(lab, tmp_path):
    job = lab.job().fill(a="old")
    job.fail().retry(tmp_path / "elsewhere").fill(a="new").do(lambda: run.checkpoint("out"))
    job.fail().retry().do(lambda: run.checkpoint("out"))
    assert job.fail().retry().do(lambda: content(run.read("out/a"))) == "new"
    assert job.end("out").fetch("out") == {"a": "new"}


@pytest.mark.parametrize("is_folder", [False, True])
def test_a_job_that_has_not_written_a_key_does_not_get_the_file_of_another(lab, is_folder):
    first = lab.job()
    (first.fill(a="1") if is_folder else first.write("1", "out")).end("out")
    job = lab.job()
    for step in (int, lambda: job.do(lambda: run.write("out", dir=is_folder)), job.fail):
        step()
        with pytest.raises(KeyNotFound, match=job.id):
            job.fetch("out")
    assert lab.job().end("out").fetch("out") == first.fetch("out")  # it passes the key on


def test_a_version_that_other_code_has_overwritten_is_reported_as_gone(lab, home):
    job = lab.job().write("mine").end()
    os.utime(lab.root / "model", (1, 1))
    assert job.fetch() == "mine"
    (lab.root / "model").write_text("other")
    for step in (int, lambda: shutil.rmtree(home)):
        step()
        with pytest.raises(KeyNotFound, match="is gone"):
            job.fetch()


def test_a_version_survives_a_direct_call_and_a_fetch_into_the_root(lab):
    first = lab.job().write("1").end()
    run.write("model").write_text("direct")
    second = lab.job().write("2").end()
    assert [first.fetch(dest="."), second.fetch()] == ["1", "2"]


def test_versions_follow_a_renamed_project_and_are_found_from_another_directory(lab, tmp_path):
    jobs = [lab.job().write(text).end() for text in "12"]
    lab.root = lab.root.rename(tmp_path / "thesis")
    jobs.append(lab.job().write("3").end())
    assert [job.fetch() for job in jobs] == list("123")
    (tmp_path / "model").write_text("unrelated")
    with contextlib.chdir(tmp_path):
        assert jobs[2].fetch() == "3"


def test_a_job_continues_with_a_note_if_its_versions_cannot_be_recorded(lab):
    (lab.root / ".lakeshore-outputs").touch()
    job = lab.job().write("1").end()
    assert job.fetch() == "1"
    assert "cannot be recorded" in str(list(lab.q.logs(job.id)))


@pytest.mark.slow
def test_a_full_disk_stops_the_next_writer_before_it_destroys_a_version(lab, tmp_path):
    with mounted(tmp_path / "small", 2) as disk:
        first = lab.job(disk.path).write("1" * 1_500_000).end()
        second = lab.job(disk.path)
        with pytest.raises(DispatchError, match="no space to keep"):
            second.write("2")
        disk.fill(0)
        third = lab.job(disk.path)
        with pytest.raises(DispatchError, match="no space"):
            third.write("3")
        second.fail()
        third.fail()
        assert set(first.fetch()) == {"1"}


def test_deleting_a_job_frees_its_copy_unless_another_job_has_returned_that_version(lab):
    first, second = (lab.job().write(text).end() for text in ("first", "second"))
    cached = lab.job().write("", mode="a").end()
    last = lab.job().write("last").end()
    lab.q.delete([first.id, second.id, last.id])
    assert [lab.copies_of(text) for text in ("first", "second", "last")] == [0, 1, 1]
    assert cached.fetch() == "second"
    assert "has not changed model" in str(list(lab.q.logs(cached.id)))


@pytest.mark.slow
@both_planes
def test_prune_deletes_only_the_unchanged_files_of_deleted_jobs_and_only_on_request(lab, capsys, monkeypatch):
    (lab.root / "out").mkdir()
    (lab.root / "out/notes").write_text("by the user")
    assert cli(["put", "out/notes", "input", "--plane", lab.address]) == 0
    weights = "w" * 3072
    lab.job().write(weights).fill(part="").write("", "edited").end(["model", "out", "edited"])
    kept = lab.job().write("kept", "best").end("best")
    assert cli(["tag", kept.id, "keep", "--plane", lab.address]) == 0
    (lab.root / "edited").write_text("by the user")
    expected = f"3.0 KiB of jobs' files would be deleted from {lab.root}"
    assert lab.prune("--files", "--older-than", "0s", "--dry-run") == 0
    assert expected in capsys.readouterr().out
    assert lab.prune("--older-than", "0s") == 0
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    assert lab.prune("--files") != 0
    assert expected in capsys.readouterr().err
    assert lab.copies_of(weights) == (2 if "://" in lab.address else 1)
    assert lab.prune("--files", "--yes") == 0
    assert lab.copies_of(weights) == 0
    reader = lab.job()
    reader.do(lambda: run.read("input"))
    reader.end(None)
    users = "by the user"
    assert content(lab.root) == {"out": {"notes": users}, "input": users, "edited": users, "best": "kept"}
    assert kept.fetch("best") == "kept"


@pytest.mark.slow
def test_prune_leaves_the_files_of_another_store(lab, tmp_path):
    jobs = [lab.job().write(text).end() for text in "12"]
    copy = str(tmp_path / "copy.sqlite")
    assert cli(["backup", copy, "--plane", lab.address]) == 0
    assert cli(["prune", "--files", "--older-than", "0s", "--yes", "--plane", copy]) == 0
    assert [job.fetch() for job in jobs] == ["1", "2"]


@pytest.mark.slow
@pytest.mark.parametrize("lab", ["server"], indirect=True)
def test_a_server_frees_the_files_that_an_earlier_release_has_stored(lab, home):
    lab.job().write("weights").end()
    for file in home.glob("storage/*/*/keys/*"):
        fields = json.loads(file.read_text())
        del fields["writer"]
        file.write_text(json.dumps(fields))
    assert (lab.prune("--older-than", "0s"), lab.copies_of("weights")) == (0, 2)
    assert (lab.prune("--files", "--yes"), lab.copies_of("weights")) == (0, 0)
