"""Ids of jobs are ULIDs: their time can be read, and those of one process rise."""

import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from ulid import ULID

from lakeshore import ids


def test_an_id_is_a_ulid_of_now():
    before, made, after = time.time(), ids.new_id(), time.time()
    assert before - 0.01 <= ULID.from_str(made).timestamp <= after + 0.01


def test_ids_rise_also_when_the_clock_goes_back(monkeypatch):
    made = [ids.new_id() for _ in range(1000)]
    monkeypatch.setattr(time, "time_ns", lambda: 10**18)
    made += [ids.new_id() for _ in range(1000)]
    assert made == sorted(set(made))


@pytest.mark.slow
def test_threads_and_forked_processes_make_different_ids():
    with ThreadPoolExecutor(8) as pool:
        made = list(pool.map(lambda _: ids.new_id(), range(5000)))
    for _ in range(5):
        read, write = os.pipe()
        if (child := os.fork()) == 0:
            os.write(write, "".join(ids.new_id() for _ in range(100)).encode())
            os._exit(0)
        made += [ids.new_id() for _ in range(100)]
        os.waitpid(child, 0)
        text = os.read(read, 10_000).decode()
        made += [text[start : start + 26] for start in range(0, len(text), 26)]
        os.close(read)
        os.close(write)
    assert len(set(made)) == len(made) == 6000
