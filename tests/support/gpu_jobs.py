"""Jobs that notice if another job uses their stand-in GPU."""

import fcntl
import os
import subprocess
import time

from lakeshore import thunk
from lakeshore.base.processes.identity import exists
from lakeshore.operations.gpus import gpu_wait
from lakeshore.worker.exclusive.runner import OFFER_SECONDS
from support.waiting import wait_until

PATIENCE = 180


def check_idle_gpu_goes_first(q, n, **options):
    """Run jobs one by one until `n` have had the idle GPU 1, while another program uses GPU 0.

    On a busy machine, the worker of GPU 1 may leave a job for so long that GPU 0 rightly gets it.
    """
    gpus = []
    while gpus.count("1") < n:
        assert len(gpus) < n + 12, gpus
        job = q.submit(thunk(lambda: os.environ["CUDA_VISIBLE_DEVICES"]).with_options(**options))
        gpus.append(q.result(job, timeout=PATIENCE))
        row = q.plane.get(job)
        has_waited = row["started_at"] - row["submitted_at"] >= OFFER_SECONDS
        assert gpus[-1] == "1" or (gpus[-1] == "0" and has_waited), gpus


class Jobs:
    """Submits jobs that leave a program on their GPUs, and note if the program of another job is there."""

    def __init__(self, lab):
        self.lab = lab
        self.root = lab.root
        self.q = lab.queue("a")
        self.plane = self.q.plane

    def submit(self, name, *, q=None, is_held=False, is_stubborn=False, seconds=0.0, **options):
        root = self.root

        def occupy():
            gpus = [gpu[11] if "-" in gpu else gpu for gpu in os.environ["CUDA_VISIBLE_DEVICES"].split(",")]
            if os.environ.get("RANK", "0") != "0":
                return None
            memory = [os.open(root / f"memory{gpu}", os.O_CREAT | os.O_RDWR) for gpu in gpus]
            for descriptor in memory:
                try:
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    (root / f"overlap-{name}").touch()
            script = "trap '' TERM; " * is_stubborn + "echo; exec /bin/sleep 600"
            hidden = {"start_new_session": True, "env": {}, "stdout": subprocess.PIPE}
            program = subprocess.Popen(["/bin/sh", "-c", script], pass_fds=memory, **hidden)
            program.stdout.readline()
            with (root / "started").open("a") as file:
                file.write(f"{name}\n")
            time.sleep(seconds)
            while is_held and not (root / f"end-{name}").exists():
                time.sleep(0.05)
            return {"gpus": "".join(gpus), "pids": [os.getpid(), program.pid]}

        of_call = {key: options.pop(key, None) for key in ("ranks", "timeout", "retries")}
        return (q or self.q).submit(thunk(occupy).with_options(**of_call), **options)

    def hold(self, name, **options):
        job = self.submit(name, is_held=True, **options)
        wait_until(lambda: name in self.started(), PATIENCE)
        return job

    def end(self, name):
        (self.root / f"end-{name}").touch()

    def started(self):
        file = self.root / "started"
        return file.read_text().split() if file.exists() else []

    def gpus_of(self, job, q=None):
        result = (q or self.q).result(job, timeout=PATIENCE)
        assert not any(map(exists, result["pids"]))
        return result["gpus"]

    def wait_for_reason(self, job, text, state="queued", q=None):
        plane = (q or self.q).plane

        def is_given():
            row = plane.get(job)
            return row["state"] == state and text in (gpu_wait(plane, row) or "")

        wait_until(is_given, PATIENCE)
