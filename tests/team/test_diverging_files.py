"""No row and no edit is lost if a file changes both in a member's project and on the shared workers."""

import contextlib
import random
import re
import time

import apsw
import pytest
from support.closed_lab import closed_lab, needs_setpriv

pytestmark = needs_setpriv

SET_UP = """
import subprocess, sys, lakeshore
def append(row):
    is_new = not os.path.exists("rows.csv")
    with open("rows.csv", "a") as file:
        file.write("name,n\\n" * is_new + f"{row},1\\n")
def append_in_program(row):
    subprocess.run([sys.executable, "append.py", row, "rows.csv"], check=True)
def train(name, write):
    write(f"{name}-first")
    signal(name)
    wait_for(f"{name} goes on")
    write(f"{name}-second")
    signal(f"{name} has gone on")
    wait_for(f"{name} ends")
    write(f"{name}-last")
def note(name):
    Path("notes.md").write_text(Path("notes.md").read_text() + name)
    signal(name)
    wait_for(f"{name} ends")
"""
PROGRAM = """import os, sys
is_new = not os.path.exists(sys.argv[2])
with open(sys.argv[2], "a") as file:
    file.write("name,n\\n" * is_new + f"{sys.argv[1]},1\\n")
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with closed_lab(tmp_path_factory.mktemp("lab")) as lab:
        lab.worker()
        yield lab, lab.notebook("a")


def rows_of(*jobs):
    return [f"{name}-{which}" for name in jobs for which in ("first", "second", "last")]


class Member:
    """Each job is in a variable with its name, and runs until `end` is called for it."""

    def __init__(self, lab, kernel, name):
        self.lab, self.kernel = lab, kernel
        self.project = lab.enter(kernel, name)
        self.table = self.project / "rows.csv"
        (self.project / "append.py").write_text(PROGRAM)
        kernel.ok(SET_UP)

    def start(self, name, call="train({name!r}, append)"):
        self.kernel.ok(f"%%lakeshore submit gpu -q\n{name} = {call.format(name=name)}", f"wait_for({name!r})")

    def go_on(self, name):
        self.kernel.ok(f"signal('{name} goes on'); wait_for('{name} has gone on')")

    def end(self, name):
        self.kernel.ok(f"signal('{name} goes on'); signal('{name} ends')")
        self.lab.queue("a").result(self.kernel.literal(f"str({name})"), timeout=120)

    def run(self, name, *call):
        self.start(name, *call)
        self.end(name)

    def say(self, command):
        return self.kernel.run(f"%lakeshore {command}").text

    def add_by_hand(self, row):
        with self.table.open("a") as file:
            file.write(f"{row},1\n")

    def rows(self, pattern="rows.csv"):
        lines = [line for path in self.project.glob(pattern) for line in path.read_text().splitlines()]
        return [line.removesuffix(",1") for line in lines]


@pytest.fixture
def member(shared, request):
    yield Member(*shared, request.node.name)
    plane = shared[0].plane("a")
    for row in plane.invocations(state="running"):
        plane.cancel(row["id"])


@pytest.mark.parametrize(
    ("write", "is_new"), [("append", True), ("append", False), ("append_in_program", True)]
)
def test_the_rows_of_a_running_job_count_once_although_they_were_fetched(member, write, is_new):
    if not is_new:
        member.table.write_text("name,n\n")
    call = f"train({{name!r}}, {write})"
    member.start("b", call)
    member.start("a", call)
    member.end("b")
    member.go_on("a")
    member.kernel.ok("%lakeshore fetch a")
    member.run("c", call)
    member.end("a")
    member.kernel.ok("%lakeshore fetch a")
    assert member.rows() == ["name,n", *rows_of("b"), "a-first", "a-second", *rows_of("c"), "a-last"]
    assert "may have rows" not in member.say("fetch b")


@pytest.mark.parametrize("command", ["wait", "fetch"])
def test_an_edit_that_a_job_has_not_used_is_kept(member, command):
    notes = member.project / "notes.md"
    notes.write_text("-")
    member.kernel.ok("def late(name):\n    signal(name); wait_for('edited'); note(name)")
    member.start("a", "late({name!r})")
    notes.write_text("mine")
    member.kernel.ok("signal('edited')")
    member.end("a")
    member.run("b", "note({name!r})")
    member.start("c", "note({name!r})")
    assert "kept your version" in member.say("fetch c")
    member.end("c")
    said = member.say(f"{command} c")
    texts = {path.name: path.read_text() for path in member.project.glob("*notes.md")}
    if command == "wait":
        assert texts == {"notes.md": "-abc", ".changed-notes.md": "mine"} and "had not started with" in said
    else:
        assert texts == {"notes.md": "mine"} and "kept your version" in said


def test_a_file_that_all_jobs_have_continued_is_simply_replaced(member):
    member.table.write_text("name,n\n")
    member.kernel.ok(
        "def crash(name):\n    train(name, append)\n    if lakeshore.run.attempt == 1: os._exit(1)"
    )
    member.run("a", "crash({name!r})")
    member.run("b")
    member.kernel.ok("%lakeshore wait b")
    assert member.rows() == ["name,n", *rows_of("a", "a", "b")]
    assert member.rows(".changed*") == []


def test_the_rows_that_the_program_of_a_killed_job_has_appended_are_merged(member):
    member.kernel.ok("def crash(name):\n    train(name, append_in_program)\n    os._exit(1)")
    member.kernel.ok("%%lakeshore submit gpu -q --retries 0\na = crash('a')", "wait_for('a')")
    member.run("b")
    with pytest.raises(Exception, match="exit"):
        member.end("a")
    member.run("c")
    member.kernel.ok("%lakeshore fetch c")
    assert member.rows() == ["name,n", *rows_of("b", "a", "c")]


RESUMED = """%%lakeshore submit gpu -q --resume
def again():
    append("a-first")
    for step in range(2):
        append(f"a-{step}-{lakeshore.run.attempt}"), step and lakeshore.run.attempt == 1 and crash()
a = again()"""
CRASH = "def crash():\n    signal('a'); os.system(f'until [ -e {END} ]; do sleep 0.1; done'); os._exit(1)"


@pytest.mark.parametrize("every", ["0", "60"])
def test_rows_that_a_resumed_job_takes_back_do_not_cost_later_ones(member, every):
    member.table.write_text("name,n\n")
    end = member.project.parent / f"end-{every}"
    member.kernel.ok(f"END = {str(end)!r}", CRASH, f"%env LAKESHORE_SNAPSHOT_EVERY={every}")
    member.kernel.ok(RESUMED, "del os.environ['LAKESHORE_SNAPSHOT_EVERY']", "wait_for('a')")
    member.kernel.ok("%lakeshore fetch a")
    member.start("b")
    end.touch()
    member.end("a")
    assert "kept" not in member.say("fetch a")
    assert "trees/running" not in member.say("show a")  # the worker's own files are no changes of the job
    member.end("b")
    member.kernel.ok("%lakeshore fetch b")
    first_step = "a-0-1" if every == "0" else "a-0-2"
    assert member.rows() == ["name,n", "a-first", first_step, "a-1-2", *rows_of("b")]


@pytest.mark.parametrize("is_new", [True, False])
def test_loading_a_job_of_a_sweep_brings_the_rows_of_all_jobs(member, is_new):
    if not is_new:
        member.table.write_text("name,n\n")
    cell = "n = 0\nn == 3 and wait_for('2')\nappend(n)\nsignal(str(n))\nprint(f'val_loss={n}')"
    member.kernel.ok(f"%%lakeshore run gpu --allow-pickled --grid n=[1,2,3]\n{cell}")
    said = member.say("load --allow-pickled")
    assert sorted(member.rows()) == ["1", "2", "3", "name,n"] and "changed" not in said
    member.run("a")
    best = re.search(r"from job (\w+)", said)[1]
    member.kernel.ok("%lakeshore wait a", f"%lakeshore load {best} --allow-pickled")
    assert sorted(member.rows()) == sorted(["1", "2", "3", "name,n", *rows_of("a")])


def test_waiting_brings_all_rows_although_the_jobs_finish_in_another_order(member):
    member.run("a")
    member.run("b")
    with contextlib.closing(apsw.Connection(str(member.lab.home("server") / "dispatch.sqlite"))) as store:
        store.set_busy_timeout(60_000)
        slow_upload = "UPDATE invocation SET finished_at = ? WHERE id = ?"
        store.execute(slow_upload, (time.time(), member.kernel.literal("str(a)")))
    said = member.say("wait a") + member.say("wait b") + member.say("wait a")
    assert member.rows() == ["name,n", *rows_of("a", "b")]
    assert "kept" not in said and "may have rows" not in said


def test_rows_are_added_to_a_version_that_was_edited_meanwhile(member):
    member.run("a")
    member.kernel.ok("%lakeshore wait a")
    member.start("b")
    member.table.write_text("name,n\nmine,1\n")
    member.run("c")
    member.end("b")
    member.kernel.ok("%lakeshore fetch c", "%lakeshore fetch b")
    assert member.rows() == ["name,n", "mine", *rows_of("c", "b")]


def test_a_version_with_other_rows_replaces_none(member):
    member.table.write_text("name,n\nbad,1\n")
    member.start("a")
    member.table.write_text("name,n\nmine,1\n")
    member.run("b")
    member.end("a")
    member.kernel.ok("%lakeshore fetch b")
    assert "may have rows that the other lacks" in member.say("fetch a")
    assert member.rows() == ["name,n", "mine", *rows_of("b")]


def test_fetch_says_if_a_later_version_lacks_the_rows_of_a_job(member):
    member.table.write_text("name,n\n")
    member.run("a")
    member.add_by_hand("mine")
    member.run("b")
    member.kernel.ok("%lakeshore wait b")
    assert "may have rows that the other lacks" in member.say("fetch a")
    assert "may have rows that the other lacks" in member.say("wait a")


@pytest.mark.parametrize("has_edits", [False, True])
@pytest.mark.parametrize("seed", [8, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(9, 40))])
def test_no_row_leaves_the_project(member, seed, has_edits):
    chance = random.Random(seed)
    jobs, running, seen = [], [], set()
    for step in range(16):
        action = chance.choice(["start", "start", "end", "fetch", "fetch", "wait", *["edit"] * has_edits])
        finished = [name for name in jobs if name not in running]
        if action == "edit" and member.table.exists():
            member.add_by_hand(f"mine{step}")
        elif action == "fetch" and jobs:
            name = chance.choice(running * 2 + jobs)
            if name in running and chance.random() < 0.5:
                member.go_on(name)
            member.say(f"fetch {name}")
        elif action == "wait" and finished:
            member.say(f"wait {chance.choice(finished)}")
        elif running and (action == "end" or len(running) == 2):
            member.end(running.pop(chance.randrange(len(running))))
        else:
            jobs.append(f"job{step}")
            running.append(jobs[-1])
            member.start(jobs[-1])
        seen.update(member.rows())
        assert seen <= set(member.rows("*rows.csv")), (step, action)
    for name in running:
        member.end(name)
    member.run("last")
    member.kernel.ok("%lakeshore wait last")
    assert seen <= set(member.rows("*rows.csv"))
    if not has_edits:
        assert sorted(member.rows()) == sorted(["name,n", *rows_of(*jobs, "last")])
