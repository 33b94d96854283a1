"""How many finished requests of a thread pool a job with `--resume` sends again after a crash.

The job asks a server on this machine through the OpenAI client, with the default settings of lakeshore. The
oldest repeated request should have finished less than two minutes before the crash.

python benchmarks/pool_crash.py [--seconds N] [--threads N] [--latency SECONDS]
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from jupyter_client.manager import start_new_kernel
from run_cell import milliseconds

EVALUATE = """
import os, openai
from multiprocessing.pool import ThreadPool

class Evaluation:
    def __init__(self, n_questions):
        self.examples = [{{"id": n, "question": f"What is {{n}} squared?" * 10}} for n in range(n_questions)]

    def __call__(self, url, n_threads):
        client = openai.OpenAI(base_url=url, api_key=os.environ["OPENAI_API_KEY"])

        def ask(example):
            messages = [{{"role": "user", "content": example["question"]}}]
            user = f"{{example['id']}} {{os.getpid()}}"
            return client.chat.completions.create(model="m", messages=messages, user=user).id

        with ThreadPool(n_threads) as pool:
            return list(pool.imap(ask, self.examples))

def evaluate():
    return len(Evaluation({n_questions})({url!r}, {n_threads}))
"""


class Request(NamedTuple):
    """A finished request."""

    question: int
    process: int
    finished_at: float


def _serve(latency: float, requests: list[Request]) -> ThreadingHTTPServer:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            time.sleep(latency)
            question, process = map(int, body["user"].split())
            answer = json.dumps({"id": str(question), "choices": []}).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(answer)))
            self.end_headers()
            self.wfile.write(answer)
            requests.append(Request(question, process, time.monotonic()))

        def log_message(self, *args: Any) -> None:
            pass

    class Server(ThreadingHTTPServer):
        request_queue_size = 1024

        def handle_error(self, *args: Any) -> None:
            """Ignore the connections of the killed process."""

    server = Server(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


def _report(requests: list[Request], crashed_at: float) -> None:
    first = requests[0].process
    before = [each for each in requests if each.process == first and each.finished_at < crashed_at]
    again = {each.question for each in requests if each.process != first}
    ages = [crashed_at - each.finished_at for each in before if each.question in again]
    rate = len(before) / (crashed_at - before[0].finished_at)
    print(f"{len(before)} requests had finished, {rate:.0f} a second; {len(ages)} were sent again")
    print(f"the oldest of those had finished {max(ages, default=0):.1f} s before the crash")


def main() -> None:
    """Submit the job, kill its process, and count the requests."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=150.0, help="the time until the crash")
    parser.add_argument("--threads", type=int, default=32)
    parser.add_argument("--latency", type=float, default=0.15)
    options = parser.parse_args()
    requests: list[Request] = []
    server = _serve(options.latency, requests)
    n_questions = int((options.seconds + 5) * options.threads / options.latency)
    url = f"http://127.0.0.1:{server.server_port}"
    print(f"{options.threads} threads, {options.latency} s for each request, load {os.getloadavg()[0]:.1f}")
    with tempfile.TemporaryDirectory() as folder:
        os.environ.update(LAKESHORE_HOME=folder, OPENAI_API_KEY="none")
        manager, client = start_new_kernel(cwd=folder, stderr=subprocess.DEVNULL)
        try:
            milliseconds(client, "%load_ext lakeshore")
            milliseconds(client, EVALUATE.format(n_questions=n_questions, url=url, n_threads=options.threads))
            milliseconds(client, "%%lakeshore submit -q --resume\njob = evaluate()")
            while not requests:
                time.sleep(0.1)
            time.sleep(options.seconds)
            crashed_at = time.monotonic()
            os.kill(requests[0].process, signal.SIGKILL)
            newest = max(each.question for each in requests)
            while requests[-1].question <= newest + options.threads:
                time.sleep(0.5)
            _report(requests, crashed_at)
        finally:
            client.stop_channels()
            manager.shutdown_kernel(now=True)
            stop = [sys.executable, "-m", "lakeshore.cli", "worker", "stop", "--now"]
            subprocess.run(stop, capture_output=True, check=False)


if __name__ == "__main__":
    main()
