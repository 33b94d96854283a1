"""What 6d95d64 added to stores: checkpoints, order, schedules, limits, tags, pickles, studies, notebooks.

``python workflows.py make STORE`` began this work, once, with that release. ``python workflows.py read
STORE`` finishes it, in a copy; every later release prints what ``6d95d64/workflows.txt`` holds.
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path

import joblib
import nbformat
from program import open_store

import lakeshore.joblib  # noqa: F401 - registers the backend
from lakeshore import Executor, SyncQueue, notebook_job, result_of, run, run_worker, thunk, wire


class Model:
    def __init__(self, weight):
        self.weight = weight


def fit(weight):
    return Model(weight)


def double(x):
    return 2 * x


def train(epochs):
    total, first = run.resume((0, 0))
    for epoch in range(first, epochs):
        if epoch == 3 and run.attempt == 1:
            raise OSError("gone")
        total += epoch
        yield {"epoch": epoch, "from": first}
        run.checkpoint((total, epoch + 1))
    return total


def study(q):
    with q.worker(allow_pickled=True), joblib.parallel_config("lakeshore", queue=q, study="s"):
        return joblib.Parallel()(joblib.delayed(pow)(x, 2) for x in range(4))


def make(q: SyncQueue, grid: SyncQueue) -> None:
    q.submit(thunk(fit, weight=0.5), id="model", tags=["paper", "β"])
    run_worker(q, once=True)
    q.submit(thunk(train, 5), id="train")
    run_worker(q, once=True)
    q.submit(thunk(double, result_of("train")), id="score")
    cell = nbformat.v4.new_code_cell
    cells = [cell("lr = 1", metadata={"tags": ["parameters"]}), cell("print('lr', lr)")]
    book = Path(tempfile.gettempdir(), "released.ipynb")  # a job needs its notebook's folder to exist
    nbformat.write(nbformat.v4.new_notebook(cells=cells), book)
    q.submit(notebook_job(book, lr=5), id="book")
    book.unlink()
    q.schedule(thunk(double, 21), "0 3 29 2 *", tz="Europe/Berlin", name="leap")
    q.limit(running=2)
    q.limit(running=1, name="train")
    q.pause()
    study(grid)


def show(name, value):
    print(f"> {name}: {value!r}")


def read(q: SyncQueue, grid: SyncQueue) -> None:
    limits = q.limits()
    show("limits", (limits.running, limits.paused, limits.names["train"].running))
    show("why", (q.why("train").cause, q.why("score").cause))
    show("found", [row["id"] for row in q.invocations(tags=["β"], name="fit", args={"weight": 0.5})])
    model = q.result("model")
    assert isinstance(model, wire.Pickled) != q.plane.trusted
    show("model", (model if q.plane.trusted else model.load()).weight)
    show("schedules", [(each.name, each.cron, each.tz) for each in q.schedules()])
    q.resume()
    with q.worker(allow_pickled=True), Executor(q) as executor:
        show("score", q.result("score", timeout=120))
        show("curve", list(q.stream("train")))
        show("leap", q.result(q.run_schedule("leap"), timeout=120))
        show("book", json.loads(q.result("book", timeout=120))["cells"][-1]["outputs"][0]["text"])
        show("executor", (executor.future("score").result(), list(executor.map(double, range(3)))))
    show("table", q.table(["train"])[["epochs", "epoch", "state"]].values.tolist())
    show("study", (study(grid), grid.count("succeeded")))


if __name__ == "__main__":
    mode, address = sys.argv[1:]
    with open_store(address, ns="workflows") as plane:
        {"make": make, "read": read}[mode](
            SyncQueue("gpu", dispatch=plane), SyncQueue("grid", dispatch=plane)
        )
