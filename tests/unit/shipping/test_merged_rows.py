"""A job of a sweep may stop at any step while it merges its rows into the project's file."""

import contextlib
import itertools
import re
import sys
from types import SimpleNamespace

import pytest

from lakeshore.shipping.own_folders.appends import Appends
from lakeshore.shipping.own_folders.layout import Area, JobFolder


class Stopped(BaseException):
    pass


def merge(root, job, rows):
    folder = JobFolder(
        Area(root / "area"), job, SimpleNamespace(project=str(root / "project"), state="running")
    )
    folder.path.mkdir(parents=True, exist_ok=True)
    Appends(folder).merge("rows", rows, is_new=True)


@contextlib.contextmanager
def stopping_before(n_calls):
    """Raise instead of the n-th call of a method of `Path`."""
    calls = itertools.count()

    def profile(frame, event, _):
        is_ours = event == "call" and re.search("own_folders|outputs", frame.f_back.f_code.co_filename)
        if is_ours and "pathlib" in frame.f_code.co_filename and next(calls) == n_calls:
            raise Stopped

    sys.setprofile(profile)
    try:
        yield
    finally:
        sys.setprofile(None)


@pytest.mark.parametrize("rows", [b"1\n2\n3\n", b"1\n4\n"], ids=["added", "taken back"])
def test_a_retry_adds_each_row_once(tmp_path, rows):
    for n_calls in itertools.count():
        root = tmp_path / str(n_calls)
        merge(root, "other", b"1\n2\n")
        merge(root, "stopped", b"1\n2\n")
        with contextlib.suppress(Stopped), stopping_before(n_calls):
            merge(root, "stopped", rows)
            break
        merge(root, "other", b"1\n2\n3\n")
        merge(root, "stopped", rows)
        assert sorted((root / "project/rows").read_bytes().split()) == sorted((b"1\n2\n3\n" + rows).split())
    assert n_calls > 5


def test_a_row_that_did_not_fit_is_not_left_in_part(tmp_path):
    resource = pytest.importorskip("resource")
    first = b"0\n" * 2**19
    merge(tmp_path, "other", first)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(first) + 2, limits[1]))
    try:
        with pytest.raises(OSError, match="too large"):
            merge(tmp_path, "stopped", b"12345\n")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    merge(tmp_path, "stopped", b"12345\n")
    assert (tmp_path / "project/rows").read_bytes().removeprefix(first) == b"12345\n"
