"""Jobs in real processes write overlapping keys, fail and are killed. Each fetch gives that job's bytes."""

import contextlib
import os
import random
import signal
import threading
import time

import pytest
from support.long_form import LONG, new_seeds

from lakeshore import Dispatch, HttpDispatch, SyncQueue, run, thunk
from lakeshore.server import Options, create_app
from lakeshore.server.run import background

FILES = {
    "model": ["model"],
    "log": ["log"],
    "out/a": ["out/a"],
    "out/b": ["out/b"],
    "out": ["out/a", "out/b"],
}


@pytest.fixture(params=["sqlite", "server"])
def q(request, tmp_path, home):
    with contextlib.ExitStack() as stack:
        plane = stack.enter_context(Dispatch(tmp_path / "jobs.sqlite"))
        if request.param == "server":
            url = stack.enter_context(background(create_app(plane, Options(auth=False))))
            plane = stack.enter_context(contextlib.closing(HttpDispatch(url)))
        yield SyncQueue("q", dispatch=plane)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", new_seeds(6) if LONG else [0])
def test_each_fetch_gives_the_bytes_of_its_job(q, tmp_path, seed):
    def work(text, keys, faults, seed):
        chance = random.Random(f"{seed} {text} {run.attempt}")
        fault = faults[run.attempt - 1] if run.attempt <= len(faults) else None
        if fault == "kill anywhere":  # also within lakeshore's own code
            threading.Timer(chance.uniform(0, 0.05), os.kill, [os.getpid(), signal.SIGKILL]).start()
        done = run.resume([])
        for key in done:
            path = run.read(key)
            if (path / "a" if key == "out" else path).read_text() != text:
                return f"attempt {run.attempt} has read another job's {key}"
        for key in keys[len(done) :]:
            path = run.write(key, dir=key == "out")
            for file in [path / "a", path / "b"] if key == "out" else [path]:
                if not file.exists() or file.read_text() != text:
                    file.write_text(text)
            time.sleep(chance.uniform(0, 0.03))
            done.append(key)
            run.checkpoint(done)
            if fault and chance.random() < 0.5:
                break
        if fault == "error":
            raise ValueError(fault)
        if fault:
            os.kill(os.getpid(), signal.SIGKILL)
        return keys

    chance = random.Random(seed)
    plans = {}
    for n in range(40 if LONG else 12):
        keys = chance.sample(sorted(FILES), chance.randint(1, 3))
        faults = chance.choices(["error", "kill", "kill anywhere"], k=chance.choice([0, 0, 1, 2]))
        plans[q.submit(thunk(work, f"job {n:03}", keys, faults, seed))] = f"job {n:03}", keys
    # Only a server can bring a job's files to another root.
    roots = ["one", "two" if isinstance(q.plane, HttpDispatch) else "one"]
    with contextlib.ExitStack() as stack:
        for root in roots:
            options = {"isolation": "process", "concurrency": 2, "retries": 5, "allow_pickled": True}
            stack.enter_context(q.worker(root=tmp_path / root, **options))
        for _ in ("while other jobs run", "afterwards"):
            for id, (text, keys) in plans.items():
                assert q.result(id, timeout=600) == keys
                for key in keys:
                    copy = tmp_path / os.urandom(8).hex()
                    q.fetch(id, key, copy / key)
                    assert {(copy / name).read_text() for name in FILES[key]} == {text}, (id, key)


def test_the_files_of_all_ranks_belong_to_their_job(q, tmp_path):
    def predict(text, marks):
        rank = os.environ["RANK"]
        run.write(f"part-{rank}").write_text(text + rank)
        (run.write("shards", dir=True) / rank).write_text(text + rank)
        (marks / (text + rank)).touch()
        while len(list(marks.glob("[ab][01]"))) < 4:
            time.sleep(0.02)
        return [f"part-{rank}", "shards"]

    jobs = {text: q.submit(thunk(predict, text, tmp_path).with_options(ranks=2)) for text in "ab"}
    with q.worker(root=tmp_path / "root", isolation="process", concurrency=2, allow_pickled=True):
        for id in jobs.values():
            q.result(id, timeout=120)
    for text, id in jobs.items():
        for rank in "01":
            assert q.fetch(id, f"part-{rank}").read_text() == text + rank
            assert (q.fetch(id, "shards") / rank).read_text() == text + rank
