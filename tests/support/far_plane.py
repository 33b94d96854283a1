"""A control plane and a worker that kernels reach through a link whose traffic is counted."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import threading

import psutil

from support.waiting import wait_until

CLI = [sys.executable, "-m", "lakeshore.cli"]
FAR = "%%lakeshore run q --allow-pickled\n"


class FarPlane:
    """`url` leads to the control plane through a proxy, and `n_bytes` is that proxy's traffic."""

    def __init__(self, home):
        self.n_bytes = 0
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self._port = probe.getsockname()[1]
        self.direct_url = f"http://127.0.0.1:{self._port}"
        self._home = home
        self._server = self._start("serve", "--port", str(self._port), "--no-auth")
        wait_until(self._is_listening)
        self.workers = []
        self.add_worker()
        self._proxy = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._proxy.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _start(self, *arguments):
        env = {**os.environ, "LAKESHORE_HOME": str(self._home)}
        return subprocess.Popen(
            [*CLI, *arguments], env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )

    def _is_listening(self):
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self._port)):
            return True
        return False

    def add_worker(self, queue="q"):
        self.workers.append(
            self._start("worker", "start", "--queue", queue, "--allow-pickled", "--url", self.direct_url)
        )

    def kill_job_processes(self):
        """Kill the processes that run jobs. Their workers start new ones."""
        _kill([job for worker in self.workers for daemon in _children(worker) for job in daemon.children()])

    def kill_workers(self):
        """Kill all workers with their processes, and start a new one."""
        for worker in self.workers:
            _kill([psutil.Process(worker.pid), *psutil.Process(worker.pid).children(recursive=True)])
            worker.wait()
        self.workers = []
        self.add_worker()

    def command(self, *arguments):
        """Run a command on the machine of the control plane."""
        env = {**os.environ, "LAKESHORE_HOME": str(self._home)}
        return subprocess.run([*CLI, *arguments], env=env, capture_output=True, text=True, check=True).stdout

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                near = self._proxy.accept()[0]
                threading.Thread(target=self._relay, args=(near,), daemon=True).start()

    def _relay(self, near):
        with near, contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self._port)) as far:
            for end in (near, far):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            back = threading.Thread(target=self._copy, args=(far, near), daemon=True)
            back.start()
            self._copy(near, far)
            back.join()

    def _copy(self, source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 20):
                self.n_bytes += len(data)
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def close(self):
        self._proxy.close()
        for process in (*self.workers, self._server):
            process.terminate()
            process.wait()


def _children(process):
    return psutil.Process(process.pid).children()


def _kill(processes):
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    wait_until(lambda: all(map(_has_ended, processes)))


def _has_ended(process):
    try:
        # Its parent learns of the exit only after the last thread has ended.
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1
    except psutil.NoSuchProcess:
        return True
