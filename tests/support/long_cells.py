"""Kill a job after a number of calls, and compare its result with that of a plain cell.

The cells call `work(x)`, which returns `x`. A server on the loopback interface counts these calls and decides
when the job dies, so that restoring files or variables can hide neither. The same server, at `URL`, is the
mock for HTTP clients.
"""

from __future__ import annotations

import contextlib
import json
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

from support.cells import RUN
from support.projects import project
from support.resuming import ALWAYS

FRESH = RUN.replace("\n", " --fresh\n")
WORK = """
import os
URL = "http://127.0.0.1:PORT"
def _kill(chain, with_worker):
    if "lakeshore.daemon" not in chain[1].cmdline():
        _kill(chain[1:], with_worker)
    elif with_worker:
        chain[1].kill()
    chain[0].kill()
def work(x):
    return ((lambda: _work())(), x)[1]  # a function that a lambda calls has no save points
def _work():
    import http.client, psutil, time
    connection = http.client.HTTPConnection("127.0.0.1", PORT)
    connection.request("GET", "/work")
    order = connection.getresponse().read().decode().strip('"')
    connection.close()
    if order == "wait":
        time.sleep(0.05)
    elif order != "return":
        chain = [psutil.Process(), *psutil.Process().parents()]
        _kill(chain, order == "kill worker")
"""


class _Mock(BaseHTTPRequestHandler):
    def do_GET(self):
        self.answer(self.server.count() if self.path == "/work" else [self.path, self.headers.get("X-Team")])

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        message = {"role": "assistant", "content": request["messages"][0]["content"].upper()}
        self.answer({"choices": [{"index": 0, "message": message}]})

    def answer(self, value):
        body = json.dumps(value).encode()
        with contextlib.suppress(ConnectionError):  # another thread has killed the job
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_):
        pass


class _Server(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Mock)
        self.lock = threading.Lock()
        self.expect(())

    def expect(self, crash_at, victim="job"):
        self.n_calls, self.crash_at, self.victim = 0, crash_at, victim

    def count(self):
        """Count a call, and return its order. Calls take time only while a crash is still to come."""
        with self.lock:
            self.n_calls += 1
            if self.n_calls in self.crash_at:
                return f"kill {self.victim}"
            return "wait" if self.n_calls < max(self.crash_at, default=0) else "return"


class Outcome(NamedTuple):
    """What the job showed, and how many more calls it made than the plain cell."""

    text: str
    n_repeated: int


class LongCells:
    """Compares jobs with plain cells in one kernel."""

    def __init__(self, kernel, server):
        self.kernel, self.server = kernel, server

    def __call__(self, *cells, check="result", crash=True, resumes=True, victim="job"):
        """Run cells plainly, and again with the last one as a job. `check` must have the same value.

        `crash` lists the calls at which the `victim`, "job" or "worker", dies. True stands for 80 % of them,
        and -1 for the last. With `resumes`, fewer than half of the calls before a crash may be repeated.
        """
        self.prepare(*cells[:-1])
        expected = self.kernel.ok(cells[-1], check)
        total = self.server.n_calls
        crash_at = [total * 4 // 5] if crash is True else [n if n > 0 else total for n in crash or ()]
        self.prepare(*cells[:-1])
        self.server.expect(crash_at, victim)
        job = self.kernel.run(FRESH + cells[-1])
        assert job.error is None, job.text
        seen = self.kernel.ok(check)
        assert seen == expected, f"job: {seen}\nplain: {expected}\n{job.text}"
        n_repeated = self.server.n_calls - total
        assert bool(n_repeated) == bool(crash_at), f"{n_repeated} calls were repeated\n{job.text}"
        if crash_at and resumes:
            assert n_repeated < max(crash_at) / 2, f"{n_repeated} calls were repeated\n{job.text}"
        return Outcome(job.text, n_repeated)

    def keeps_all(self, start, *expressions):
        """Try several expressions, with about ten calls each, at the cost of one crash.

        They form one statement that crashes at its end, so only the journal can keep their calls.
        """
        cell = "result = (\n" + "".join(f"    ({each}),\n" for each in expressions) + "    work(0),\n)"
        outcome = self(start, cell, crash=[-1])
        # The first call of a series only shows whether its calls are slow enough to be recorded.
        assert outcome.n_repeated <= len(expressions) + 2, outcome
        return outcome

    def prepare(self, *cells):
        """Run plain cells without earlier variables, in a new directory. Their calls are not counted."""
        self.server.expect(())
        folder = tempfile.mkdtemp(dir=self.kernel.folder)
        work = WORK.replace("PORT", str(self.server.server_port))
        self.kernel.ok("%reset -f", f"%cd -q {folder}", work, *cells)
        self.server.expect(())


@contextlib.contextmanager
def long_cells(root, *, snapshots=True, **env):
    """Give a `LongCells`. Without `snapshots`, their interval is the default one."""
    with _Server() as server, project(root) as start:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        offline = {
            "OPENAI_BASE_URL": f"http://127.0.0.1:{server.server_port}/v1",
            "OPENAI_API_KEY": "dummy",
            "no_proxy": "127.0.0.1",
            "HF_HUB_OFFLINE": "1",
            "HF_HOME": str(root / "huggingface"),
        }
        try:
            yield LongCells(start(**offline | (ALWAYS if snapshots else {}) | env), server)
        finally:
            server.shutdown()
