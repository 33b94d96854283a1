"""The rule for the size and the window of a batch, with given durations instead of a clock."""

from __future__ import annotations

import pytest

from lakeshore.worker.batching import Batching

MS = 0.001


def run_batch(batching, *, commit, job):
    for _ in range(batching.size):
        batching.note_job(job)
    batching.resize()
    batching.note_commit(commit)
    return batching.size


def settled(*, commit, job=0.01 * MS, lease=30.0):
    batching = Batching(lease)
    for _ in range(100):
        run_batch(batching, commit=commit, job=job)
    return batching


@pytest.mark.parametrize(("commit", "window"), [(0, 5), (1, 5), (3, 12), (10, 40), (20, 50), (60_000, 50)])
def test_the_window_is_four_commits_within_its_bounds(commit, window):
    assert settled(commit=commit * MS).window == pytest.approx(window * MS)


def test_an_outage_widens_the_window_only_a_little_and_briefly():
    batching = settled(commit=0.1 * MS)
    batching.note_commit(600.0)
    assert batching.window < 20 * MS
    for _ in range(5):
        batching.note_commit(0.1 * MS)
    assert batching.window == 5 * MS


@pytest.mark.parametrize(
    ("commit", "job", "size"),
    [(1, 0, 64), (1, 0.9, 6), (10, 0.9, 45), (1, 3, 2), (1, 6, 1), (20, 6, 9), (20, 51, 1), (20, 1000, 1)],
)
def test_every_job_of_a_batch_starts_within_the_window(commit, job, size):
    assert settled(commit=commit * MS, job=job * MS).size == size


def test_a_batch_starts_with_one_job_and_at_most_doubles():
    batching = Batching(30.0)
    assert batching.size == 1
    assert [run_batch(batching, commit=MS, job=0.01 * MS) for _ in range(8)] == [1, 2, 4, 8, 16, 32, 64, 64]


@pytest.mark.parametrize(
    ("jobs", "size"),
    [([0.01, 4, 0.01], 64), ([4, 4], 32), ([0.01, 0.01, 6], 32), ([0.01, 0.01, 21], 1)],
    ids=["one is delayed", "all are slower", "one is long", "one is very long"],
)
def test_only_a_very_long_job_ends_the_batches(jobs, size):
    batching = settled(commit=0.1 * MS)
    for job in jobs:
        batching.note_job(job * MS)
    batching.resize()
    assert batching.size == size


@pytest.mark.parametrize("lease", [0.1, 0.5, 30.0])
def test_a_job_of_a_batch_starts_or_returns_well_within_its_lease(lease):
    batching = settled(commit=1.0, lease=lease)
    assert batching.hold + batching.window <= min(lease / 3, 0.25)
