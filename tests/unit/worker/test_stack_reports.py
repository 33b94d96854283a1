"""What a job's stacks add to its progress journal, however long it runs."""

import time
from types import SimpleNamespace

import pytest

from lakeshore import wire
from lakeshore.metrics.stacks import MOST_PLACES, UNKNOWN, Condition, Place, Section, Stack, StackReader
from lakeshore.metrics.usage import Usage
from lakeshore.operations.stack import stack_lines
from lakeshore.worker.reporting.stack_probes import Sample
from lakeshore.worker.reporting.stack_reports import MOST_OWN, StackReports

STATUS = {"done": None, "total": None, "note": None}


class Job:
    """Drives `StackReports` with given places, as the flusher does."""

    def __init__(self):
        self.n_own = 0
        self.places = ()
        self.status = {"usage": [0]}
        self.reader = StackReader()
        job = SimpleNamespace(started_at=time.monotonic())
        self.reports = StackReports(job, [self], lambda *_: None, self.count)

    def ask(self):
        pass

    def read(self):
        return Sample(Condition.ANSWERS, [Section("", self.places)])

    def count(self):
        self.n_own += 1

    def stay(self, *lines, rounds=1):
        self.places = tuple(Place("/project/train.py", line, "train", "step()") for line in lines)
        for _ in range(2 * rounds):
            self.reports.flush_due()

    def commit(self, *, succeeds=True, is_measured=True):
        self.status = STATUS | {"usage": [self.status["usage"][0] + is_measured]}
        values = [self.status]
        confirm = self.reports.add_to(values)
        if succeeds and confirm is not None:
            confirm()
            for value in values:
                self.reader.take(wire.unpack(wire.pack(value)))
        return values

    def shown(self):
        return [place.line for place in self.reader.stack.sections[0].places]


def test_a_known_line_is_only_a_number_in_a_status_that_is_written_anyway():
    job = Job()
    for line in (1, 2):
        job.stay(7, line)
        assert len(job.commit()) == 2
    job.stay(7, 1)
    assert job.commit(is_measured=False) == [job.status]
    (status,) = job.commit()
    assert len(wire.pack(status)) - len(wire.pack(job.status)) < 20
    assert (job.shown(), job.n_own) == ([7, 1], 0)
    job.stay(7, 1, rounds=5)
    assert (job.commit(), job.n_own) == ([job.status], 0)


def test_the_lines_and_the_extra_statuses_are_limited():
    job = Job()
    n_places = 0
    for line in range(1, MOST_PLACES + 50):
        job.stay(1, line, rounds=3)
        n_places += len(job.commit()[0].get("places", ()))
    assert (n_places, job.n_own) == (MOST_PLACES, MOST_OWN)
    assert job.reader.stack.sections[0].places[1] == UNKNOWN


def test_a_commit_that_failed_is_made_up_for():
    job = Job()
    job.stay(1, 2)
    job.commit(succeeds=False)
    job.stay(3, 2)
    job.commit()
    assert job.shown() == [3, 2]


@pytest.mark.parametrize("stack", [None, [], [1, 9, []], ["1", 0, []], [-1, 0, []], [1, 0, {}]])
def test_a_malformed_stack_is_ignored(stack):
    reader = StackReader()
    reader.take(
        {"places": [[0, "a.py", 1, "f", ""], 7, [None] * 5], "stack": [0, 0, [["", [0]], ["", [[]]]]]}
    )
    reader.take({"places": 3, "stack": stack})
    assert reader.stack.sections == (Section("", (Place("a.py", 1, "f"),)),)


def test_an_old_stack_says_how_old_it_is_and_has_no_control_characters():
    stack = Stack(10, Condition.ANSWERS, (Section("", (Place("a.py", 1, "f", "\x1b[2Jx\ny"),)),))
    lines = stack_lines(stack, Usage(0, 0, 0, is_shared=True, seconds=130), 190)
    assert lines[0] == "Stack (most recent call last), as of 60 s ago, unchanged for 2 min:"
    assert "may have moved on" in lines[-1]
    assert all(map(str.isprintable, lines))
