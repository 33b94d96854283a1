"""A later attempt gets the finished calls from the journal, unless that could change the result."""

import contextlib
import pickle
import random
from pathlib import Path
from types import SimpleNamespace

import httpx
import numpy as np
import pytest
from support.flow_attempts import Killed, define, fresh

from lakeshore.cells.clients import kinds
from lakeshore.cells.resume.journal import entries, recorder, series
from lakeshore.cells.resume.journal.aspect import Journal, open_series
from lakeshore.worker.os_process import process_token

START = """
import functools, logging, os, queue, random, tempfile, threading
import numpy as np
random.seed(0); np.random.seed(0)
rows = [{"n": n % 4, "tags": []} for n in range(10)]
table, grid, seen, total = {"shared": []}, np.zeros((4, 2)), [], 0
rng, lock = random.Random(0), threading.Lock()
inbox, slots = queue.Queue(), threading.Semaphore()
class Answer:
    count = 0
    def __init__(self, n): self.n = n
    def __repr__(self): return f"Answer({self.n}, {type(self) is Answer})"
@functools.cache
def cached(n): return [n]
def add(n):
    global total
    total += n + 1
"""
END = """
table["shared"].append(1); grid += 1; cached(1).append(1)
for row in rows: row["later"] = 1
shown = repr((results, rows, seen, total, Answer.count, rng.random(), random.random(), np.random.rand()))
"""
KEPT = [
    "row['n'] * 2", "row", "table['shared']", "Answer(row['n'])", "random.random()", "np.random.rand(2)",
    "print(row)", "logging.getLogger('rows').warning('%s', row['n'])", "(lock.acquire(), lock.release())",
    "tempfile.NamedTemporaryFile(dir='.').close()", "os.path.exists('absent')",
    "row.update(shared=table['shared'])",
]  # fmt: skip
REPEATED = {
    "seen.append(1)": "`seen` changed",
    "add(row['n'])": "`total` changed",
    "rng.random()": "`rng` changed",
    "setattr(Answer, 'count', Answer.count + 1)": "`Answer` changed",
    "row['tags'].append(1)": "an argument (dict) changed",
    "grid[row['n']]": "shares its memory",
    "cached(row['n'])": "`cached`",
    "open('out', 'a').close()": "write files",
    "(inbox.put(1), inbox.get(), inbox.task_done())": "Queue",
    "slots.release()": "release a lock",
    "globals()['seen'].append(1)": "any variable",
}


class Job:
    """The attempts at a cell, which share a store. This is their `Session`."""

    def __init__(self, interval=0):
        self.interval = interval
        self.batches = []
        values = []
        self.sink = SimpleNamespace(
            process=process_token(), has_own_checkpoints=False, remember=values.append, remembered=values.copy
        )

    def put_calls(self, batch):
        self.batches.append(batch)
        return len(self.batches) - 1

    def get_calls(self, name):
        return self.batches[name]

    def is_stopping(self):
        return False

    def note(self, text):
        self.notes += text

    def remark(self, text, replaces=None):
        self.remarks = text

    def expect_obstacle(self, obstacle):
        pass

    def attempt(self, expression, last=None, before="", is_concurrent=False):
        """Evaluate an expression for each row, and die at the call number `last`. Return the outcome."""
        self.notes = self.remarks = ""
        self.n_calls = 0
        names = self.namespace = fresh(START, before, f"def ask(row): return {expression}")

        def counted(row):
            self.n_calls += 1
            if self.n_calls == last:
                raise Killed
            return names["ask"](row)

        with Journal(self).watching(), contextlib.suppress(Killed):
            opened = open_series("`apply`", names["ask"], is_concurrent=is_concurrent)
            if is_concurrent:
                calls = [(opened.call(row), row) for row in names["rows"]]
                names["results"] = [call.run(counted, row) for call, row in calls]
            else:
                with opened:
                    names["results"] = list(map(opened.wrap(counted), names["rows"]))
            define(END, names)
        return names.get("shown")


def plain(expression, before=""):
    return fresh(START, before, f"results = [{expression} for row in rows]", END)["shown"]


@pytest.fixture(autouse=True)
def _every_call(monkeypatch, tmp_path):
    monkeypatch.setattr(series, "SHORT_SECONDS", 0)
    monkeypatch.setattr(entries, "_FREE_SECONDS", 600)
    monkeypatch.chdir(tmp_path)
    states = random.getstate(), np.random.get_state()
    yield
    random.setstate(states[0])
    np.random.set_state(states[1])


@pytest.mark.parametrize("expression", KEPT)
def test_finished_calls_are_kept_with_their_output(expression, capsys, caplog):
    def output():
        messages = caplog.messages
        caplog.clear()
        return capsys.readouterr(), messages

    job = Job()
    job.attempt(expression, last=8)
    output()
    assert (job.attempt(expression), output()) == (plain(expression), output())
    assert (job.n_calls, job.notes) == (4, "")  # the first call only shows that the calls are slow
    assert "kept 6 finished calls" in job.remarks


@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize("expression", REPEATED)
def test_calls_with_other_effects_run_again_with_a_note(expression, is_concurrent):
    job = Job()
    job.attempt(expression, last=8, is_concurrent=is_concurrent)
    assert job.attempt(expression, is_concurrent=is_concurrent) == plain(expression)
    assert (job.n_calls, job.remarks) == (10, "")
    assert REPEATED[expression] in job.notes


@pytest.mark.parametrize(
    "change", ["total = 1", "rows.reverse()", "random.seed(1)", "with open('data', 'w') as f: f.write('ab')"]
)
def test_calls_whose_inputs_differ_in_the_next_attempt_run_again(change, tmp_path):
    (tmp_path / "data").write_text("a")
    before = "import pathlib\n"
    expression = "(total, row['n'], random.random(), pathlib.Path('data').read_text())"
    job = Job()
    job.attempt(expression, last=8, before=before)
    assert job.attempt(expression, before=before + change) == plain(expression, before + change)
    assert "differ now" in job.notes


@pytest.mark.parametrize(
    ("expression", "reason"), [("(n for n in 'a')", "cannot be pickled"), ("bytes(2000)", "is larger than")]
)
def test_a_result_that_cannot_be_stored_is_computed_again(expression, reason, monkeypatch):
    monkeypatch.setattr(recorder, "MOST_RESULT_BYTES", 1000)
    job = Job()
    job.attempt(expression, last=8)
    job.attempt(expression)
    assert job.n_calls == 10
    assert reason in job.notes


def test_calls_that_write_to_a_database_run_again():
    before = "import sqlite3\ndb = sqlite3.connect('a.db')\ndb.executescript('create table t (x)').close()"
    job = Job()
    for last in (8, None):
        job.attempt("(db.execute('insert into t values (1)').close(), db.commit())", last, before)
        job.namespace["db"].close()
        Path("a.db").unlink()
    assert job.n_calls == 10
    assert "`db`" in job.notes


def test_concurrent_calls_that_wait_earn_the_time_for_their_entries(monkeypatch):
    """A pool of 32 threads waits for 32 seconds in each second, so the job's own time does not limit it."""
    monkeypatch.setattr(entries, "_FREE_SECONDS", 0)
    monkeypatch.setattr(entries.CallLedger, "allowance", lambda ledger: ledger._credit)
    job = Job(interval=5)
    job.namespace = {}
    with Journal(job).watching():
        recorder = open_series("a pool", abs, is_concurrent=True).recorder
        for number in range(20):
            recorder.finish(recorder.begin(number, is_here=True), number, seconds=100.0)
        recorder.rest()
        stored = [fields for batch in job.batches for _, fields in pickle.loads(batch)]
    assert "5 % of the time" in stored[0]
    assert [pickle.loads(fields[2])[0] for fields in stored[1:]] == list(range(1, 20))


def test_a_credential_that_a_client_gets_during_a_batch_is_not_stored(monkeypatch):
    token = "sk-" + "Zq7Lm2Xw9Rt4" * 3
    job = Job(interval=5)
    job.namespace = {}
    with httpx.Client() as client, Journal(job).watching():
        monkeypatch.setitem(kinds.known, id(client), client)
        recorder = open_series("a pool", abs, is_concurrent=True).recorder
        recorder.finish(recorder.begin(0, is_here=True), "first result", seconds=1.0)
        client.headers["Authorization"] = f"Bearer {token}"
        recorder.finish(recorder.begin(1, is_here=True), f"sent {token}", seconds=1.0)
        recorder.finish(recorder.begin(2, is_here=True), "last result", seconds=5.0)
        recorder.rest()
    stored = b"".join(job.batches)
    assert b"first result" in stored
    assert token.encode() not in stored


def test_each_result_is_stored_once():
    job = Job()
    for last in (4, 4, None):
        job.attempt("os.urandom(10_000)", last, is_concurrent=True)
    assert 100_000 < sum(map(len, job.batches)) < 105_000


@pytest.mark.variants(first=10)
@pytest.mark.parametrize("seed", range(40))
def test_generated_calls_give_the_result_of_an_uninterrupted_run(seed):
    choices = random.Random(seed)
    parts = [*choices.sample(KEPT, 3), *choices.sample(sorted(REPEATED), choices.randrange(2))]
    expression = (
        "[" + ", ".join(f"{part} if row['n'] <= {choices.randrange(4)} else 0" for part in parts) + "]"
    )
    is_concurrent = choices.random() < 0.5
    job = Job()
    for _ in range(choices.randint(1, 3)):
        job.attempt(expression, choices.randint(2, 9), is_concurrent=is_concurrent)
    assert job.attempt(expression, is_concurrent=is_concurrent) == plain(expression), expression
    assert job.n_calls == 10 or f"kept {10 - job.n_calls} finished" in job.remarks


def test_a_stored_result_that_cannot_be_loaded_is_computed_again():
    before = "class Fragile(Answer):\n    def __setstate__(self, state): raise ValueError"
    expression = "Fragile(2) if row['n'] == 2 else row['n']"
    job = Job()
    job.attempt(expression, last=8, before=before)
    assert job.attempt(expression, before=before) == plain(expression, before)
    assert job.n_calls == 4 + 2
    assert "ran again, because a result could not be loaded (ValueError)" in job.notes
