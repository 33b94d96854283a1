"""A cell reads its job with few requests, and gets the same frames as from the store itself."""

import contextlib

import pytest
from support.waiting import wait_until
from unit.planes_http.real_server import RealServer

from lakeshore import HttpDispatch, WaitTimeout
from lakeshore.cell_jobs.client.attach import Listings
from lakeshore.cell_jobs.client.outputs import job_reader

JOURNALS = ("a.log", "a.progress", "a.variables", "a")


@pytest.fixture
def server():
    """A control plane on which the job "a" is running."""
    with RealServer() as started:
        started.plane.submit("gpu", b"e", id="a")
        started.plane.claim("gpu", "w", lease=600)
        yield started


@pytest.fixture
def plane(server):
    with contextlib.closing(HttpDispatch(server.url, timeout=60)) as opened:
        opened.queues()
        server.seen.clear()
        yield opened


@pytest.fixture
def reader(plane):
    return job_reader(plane, "a", watched=plane)


def read(source, journal, timeout=0):
    frames = []
    with contextlib.suppress(WaitTimeout):
        frames.extend(source.journal_read(journal, since=-1, timeout=timeout))
    return frames


@pytest.mark.parametrize(
    ("frames", "most_requests"),
    [([b"x"], 1), ([b"x"] * 3000, 5), ([b"x" * 100_000] * 30, 13)],
    ids=["short", "many", "large"],
)
def test_a_finished_job_is_read_completely(server, reader, frames, most_requests):
    for journal in JOURNALS:
        server.plane.journal_extend(journal, frames)
    server.plane.ack("a", "w")
    for journal in JOURNALS:
        assert list(reader.journal_read(journal, since=-1, timeout=0)) == list(enumerate(frames))
    assert reader.get("a")["state"] == "succeeded"
    assert len(server.seen) <= most_requests


def test_a_journal_can_be_read_again(server, reader):
    server.plane.journal_append("a.variables", None, b"one")
    assert read(reader, "a.variables") == read(reader, "a.variables") == [(0, b"one")]


def test_a_cancelled_job_still_stores_its_variables(server, reader):
    server.plane.cancel("a")
    assert read(reader, "a.variables") == []
    server.plane.journal_append("a.variables", None, b"late", worker_id="w", fence=1)
    assert read(reader, "a.variables") == [(0, b"late")]


def test_the_unread_frames_of_an_earlier_attempt_are_dropped(server, reader):
    server.plane.journal_append("a.variables", None, b"old")
    assert reader.get("a")["fence"] == 1
    server.plane.nack("a", "w", error="E")
    server.plane.claim("gpu", "w")
    server.plane.journal_append("a.variables", None, b"new")
    read(reader, "a.log", timeout=60)
    assert read(reader, "a.variables") == read(server.plane, "a.variables")


@pytest.mark.slow
def test_a_renewed_lease_is_noticed(server, reader):
    before = reader.get("a")["lease_expires_at"]
    server.plane.heartbeat("a", "w", lease=6000)

    def is_noticed():
        read(reader, "a.log", timeout=0.1)
        return reader.get("a")["lease_expires_at"] > before + 1000

    wait_until(is_noticed)


def test_the_listings_before_a_cell_take_one_request(server, plane):
    server.plane.submit("gpu", b"e", id="b")
    listings = Listings(plane, "gpu")
    assert listings.with_tag("cell:1") == []
    assert [row["id"] for row in listings.unfinished()] == ["b", "a"]
    assert len(server.seen) == 1
