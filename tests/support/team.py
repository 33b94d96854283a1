"""A control plane with four stand-in GPUs, and members who have their own token, home and notebook."""

import contextlib
import os
import socket
import subprocess
import sys
from pathlib import Path

from lakeshore import Dispatch, HttpDispatch, SyncQueue
from lakeshore.server.tokens import Tokens
from support.kernel import Kernel
from support.waiting import wait_until

CLI = [sys.executable, "-m", "lakeshore.cli"]
_SMI = """#!/bin/sh
here=${0%/*}; all="0 1 2 3"; status=0
lose() { echo "Unable to determine the device handle for GPU $1: Unknown Error"; status=255; }
case "$*" in
  *--id=*) for word; do all=${word#--id=}; done;;
  -L*) ;;
  *) for i in $all; do [ -e "$here/lost$i" ] && lose $i && exit 255; done;;
esac
for i in $all; do
  [ -e "$here/lost$i" ] && lose $i && continue
  id=GPU-0000000$i-aaaa-bbbb-cccc-SERIAL; used=3; total=49140
  [ -e "$here/used$i" ] && used=400
  [ -e "$here/full$i" ] && used=48000
  case "$*" in
    -L*) echo "GPU $i: NVIDIA RTX A6000 (UUID: $id)";;
    *compute-apps*) [ $used = 3 ] || echo "$id, 4242, $used";;
    *memory.used*) [ -e "$here/unified" ] && used=[N/A] total=[N/A]; echo "$i, $id, $used, $total, 0";;
  esac
done
exit $status
"""
_ROLES = {"service": "worker", "admin": "admin"}


class Lab:
    """The accounts "service" and "admin" have a worker and an admin token. Any other name is a member.

    Another program fills GPU 0 while the file ``full0`` exists in `root`, and uses a little of it with
    ``used0``. With ``lost0``, the driver has lost it, and queries of all GPUs fail. With ``unified``, no GPU
    reports its memory. Each account's processes write to ``NAME.log`` there.
    """

    def __init__(self, root, monkeypatch):
        self.root = root
        self.processes = []
        self._opened = contextlib.ExitStack()
        self._tokens = {}
        self.variables = {}  # further environment variables, by account
        # The locks of GPUs are shared by the whole machine, so each test has its own serial numbers.
        (root / "nvidia-smi").write_text(_SMI.replace("SERIAL", os.urandom(6).hex()))
        (root / "nvidia-smi").chmod(0o755)
        monkeypatch.setenv("PATH", f"{root}{os.pathsep}{os.environ['PATH']}")
        monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.port = probe.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}"

    def serve(self, env=None):
        self.start("server", "serve", "--port", str(self.port), env=env)
        wait_until(self._listens, 120)

    def _listens(self):
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port)):
            return True

    def start(self, name, *words, env=None):
        """Start a command of an account in the background."""
        variables = os.environ | self.env(name) | (env or {})
        with (self.root / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                [*CLI, *words], env=variables, cwd=self.home(name), stdout=log, stderr=log
            )
        self.processes.append(process)
        return process

    def home(self, name) -> Path:
        (self.root / name).mkdir(exist_ok=True)
        return self.root / name

    def token(self, name):
        if name not in self._tokens:
            role, user = _ROLES.get(name, "producer"), None if name in _ROLES else name
            with Dispatch(self.home("server") / "dispatch.sqlite") as store:
                self._tokens[name], _ = Tokens(store).create(ns="default", role=role, name=name, user=user)
        return self._tokens[name]

    def env(self, name):
        if name == "server":
            return {"LAKESHORE_HOME": str(self.home(name))}
        return {
            "LAKESHORE_URL": self.url,
            "LAKESHORE_CLIENT_TOKEN": self.token(name),
            "LAKESHORE_HOME": str(self.home(name) / ".lakeshore"),
            "USER": name,
            "LOGNAME": name,
            **self.variables.get(name, {}),
        }

    def workers(self, *options, queue="gpu"):
        options += ("--exclusive",) if "--gpus" in options else ()
        return self.start(
            "service", "worker", "start", "--queue", queue, "--allow-pickled", "--grace", "1", *options
        )

    def plane(self, name):
        return self._opened.enter_context(contextlib.closing(HttpDispatch(self.url, token=self.token(name))))

    def queue(self, name, queue="gpu"):
        return SyncQueue(queue, dispatch=self.plane(name))

    def shell(self, name, *words):
        options = {"capture_output": True, "text": True, "stdin": subprocess.DEVNULL, "timeout": 120}
        return subprocess.run(
            [*CLI, *words], env=os.environ | self.env(name), cwd=self.home(name), check=False, **options
        )

    def notebook(self, name, **options):
        env = self.env(name) | {"JPY_SESSION_NAME": str(self.home(name) / "train.ipynb")}
        kernel = Kernel(self.home(name), Path(env["LAKESHORE_HOME"]), env=env, **options)
        self._opened.enter_context(kernel)
        kernel.ok("%load_ext lakeshore", "import os")
        return kernel

    def close(self):
        self._opened.close()
        for process in reversed(self.processes):
            process.terminate()
            process.wait()
