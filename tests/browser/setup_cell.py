"""The setup code for the kernel of a browser test: an empty plane, a queue, and simulated jobs."""

import contextlib
import threading
import time

from lakeshore import Dispatch, SyncQueue, errors, wire
from lakeshore.notebook.panels import live_panel, surface
from lakeshore.notebook.panels.live_panel import show_jobs

live_panel.CONFIRM_SECONDS = 600  # a slow machine must not let a confirmation expire
surface.shutdown()
plane = Dispatch(":memory:")
q = SyncQueue("gpu", dispatch=plane)
go = threading.Event()
"""Set this to let a paused job continue."""


def submit(n=1):
    """Queue a job; returns its id."""
    return q.submit({"n": n})


def training(n, total):
    """The n-th value of a training job."""
    return {"step": n + 1, "total": total, "loss": 1 / (n + 1)}


def work(values, pause=0.05, line="line {n}\n", hold=None):
    """Claim a job, append each value with a log line, and finish the job. Wait for `go` at index `hold`."""
    job = plane.claim("gpu", "w")
    for n, value in enumerate(values):
        if n == hold:
            go.wait(300)
        plane.journal_extend(job.id, wire.value_frames(value))
        if line:
            text = {"stream": "stdout", "text": line.format(n=n)}
            plane.journal_extend(f"{job.id}.log", wire.value_frames(text))
        time.sleep(pause)
    with contextlib.suppress(errors.DispatchError):  # it was cancelled
        plane.ack(job.id, "w", frame=wire.end_frame(0))


def begin(values, pause=0.05, line="line {n}\n", hold=None):
    """Run `work` in a thread."""
    threading.Thread(target=work, args=(values, pause, line, hold), daemon=True).start()


def train(total, pause=0.05, hold=None):
    """Submit and display a training job, run it in a thread, and return its id."""
    id = submit()
    show_jobs(plane, id, name="train")
    begin([training(n, total) for n in range(total)], pause, hold=hold)
    return id


def flood(total, rate):
    """Submit a job, show it, and append frames at a rate; returns its id."""
    id = submit()
    show_jobs(plane, id, name="flood")

    def body():
        plane.claim("gpu", "w")
        began = time.monotonic()
        for n in range(0, total, 250):
            frames = [wire.value_frames({"n": k, "loss": 1 / (k + 1)})[0] for k in range(n, n + 250)]
            plane.journal_extend(id, frames)
            time.sleep(max(0.0, began + (n + 250) / rate - time.monotonic()))
        plane.ack(id, "w", frame=wire.end_frame(0))

    threading.Thread(target=body, daemon=True).start()
    return id
