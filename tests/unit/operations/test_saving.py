"""The time of a job's last snapshot, whatever its worker reports."""

import time

import pytest

from lakeshore.operations.saving import Saving


def report(**fields):
    return {"saved_at": None, "line": 1, "obstacle": None, "notes": [], "remarks": [], **fields}


def queued():
    return {"state": "queued", "submitted_at": time.time() - 600}


@pytest.mark.parametrize("skew", [-3600, 3600])
def test_a_snapshot_lies_between_two_reads_whatever_the_workers_clock_says(skew):
    saving = Saving()
    before = time.time()
    saving.note(None)
    skewed = report(saved_at=time.time() + skew)
    saving.note(skewed)
    saved_at = saving.saved_at(queued())
    assert before <= saved_at <= time.time()

    saving.note(None)  # the next attempt begins, and then reports the same snapshot
    saving.note(skewed)
    assert saving.saved_at(queued()) == saved_at


def test_a_reader_that_comes_late_sees_the_age_of_the_snapshot():
    saving = Saving()
    saving.note(report(saved_at=time.time() - 300))
    assert saving.text(queued()).startswith("saved 5 min ago")
    assert "ago" not in saving.text(queued(), is_lasting=True)
    assert saving.text({**queued(), "state": "failed"}) == ""


@pytest.mark.parametrize("damaged", [7, {}, report(saved_at=float("nan")), report(notes=[1])])
def test_a_damaged_report_is_ignored(damaged):
    saving = Saving()
    saving.note(damaged)
    assert (saving.text(queued()), saving.notes()) == ("", [])
