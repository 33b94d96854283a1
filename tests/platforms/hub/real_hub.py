"""Drive a real JupyterHub through its REST API and the websockets of its kernels."""

import contextlib
import json
import os
import secrets
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

import httpx
import nbformat
import psutil
import websocket
from jupyter_client.session import Session
from support.cell_result import CellResult
from support.kernel import SECONDS
from support.waiting import wait_until

UNSHARE = ["unshare", "--uts", "--pid", "--fork", "--mount-proc", "--kill-child"]
SFTP_SERVER = Path("/usr/lib/openssh/sftp-server")


def has_namespaces():
    return bool(shutil.which("unshare")) and not subprocess.run([*UNSHARE, "true"]).returncode


def has_sshfs():
    return bool(shutil.which("sshfs")) and SFTP_SERVER.exists() and Path("/dev/fuse").exists()


class Page:
    """An open notebook. Like JupyterLab, it saves its cells and sends their ids."""

    def __init__(self, hub, server, name, kernel):
        self._client = hub.client
        self._file = f"{server}api/contents/{name}"
        saved = self._client.get(self._file)
        self._document = saved.json()["content"] if saved.is_success else nbformat.v4.new_notebook()
        self._save()
        session = {"path": name, "name": name, "type": "notebook", "kernel": {"name": kernel}}
        id = (
            self._client.post(f"{server}api/sessions", json=session).raise_for_status().json()["kernel"]["id"]
        )
        self._session = Session()
        address = f"ws{hub.url[4:]}{server}api/kernels/{id}/channels?session_id={self._session.session}"
        header = {"Authorization": f"token {hub.token}"}
        self._socket = websocket.create_connection(address, SECONDS, header=header, http_no_proxy=["*"])

    def _save(self):
        self._client.put(self._file, json={"type": "notebook", "content": self._document}).raise_for_status()

    def send(self, code):
        """Start the cell with this code, which is added if the notebook lacks it."""
        if code not in [cell["source"] for cell in self._document["cells"]]:
            self._document["cells"].append(nbformat.v4.new_code_cell(code))
            self._save()
        cell = next(cell for cell in self._document["cells"] if cell["source"] == code)
        content = {"code": code, "silent": False, "allow_stdin": True, "stop_on_error": False}
        request = self._session.msg("execute_request", content, metadata={"cellId": cell["id"]})
        self._socket.send(json.dumps({**request, "channel": "shell"}, default=str))
        return request["msg_id"]

    def run(self, code):
        request = self.send(code)
        seen = CellResult()
        while not (seen.is_idle and seen.status):
            data = self._socket.recv()
            message = json.loads(data) if isinstance(data, str) else None
            if message and message["parent_header"].get("msg_id") == request:
                _note(seen, message)
        return seen

    def ok(self, *cells):
        """Run cells that must not fail, and return what the last one has shown."""
        for code in cells:
            seen = self.run(code)
            assert seen.status == "ok", f"{code}\n{seen.error}: {seen.text}"
        return seen

    def close(self):
        self._socket.shutdown()


def _note(seen, message):
    kind, content = message["msg_type"], message["content"]
    assert kind != "input_request", seen.text + content["prompt"]
    if kind == "execute_reply":
        seen.add_reply(message)
    else:
        seen.add_message(message)


class Hub:
    """A hub with the user ada. `files` is her home, as the test sees it."""

    def __init__(self, root, *, config="", is_network=False, cull_seconds=""):
        self.root = root
        self.files = root / ("export" if is_network else "ada")
        self.files.mkdir()
        self.token = secrets.token_hex(16)
        self._pages = []
        with contextlib.ExitStack() as stack:
            ports = [
                stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(3)
            ]
        self.url = f"http://127.0.0.1:{ports[0]}"
        sftp = root / "sftp"
        sftp.write_text(f"#!/bin/sh\nexec {SFTP_SERVER}\n")
        sftp.chmod(0o755)
        env = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(root),
            "HUB_ROOT": str(root),
            "HUB_PORTS": " ".join(map(str, ports)),
            "HUB_TOKEN": self.token,
            "HUB_UNSHARE": " ".join(UNSHARE) if has_namespaces() else "",
            "HUB_SFTP": str(sftp) if is_network else "",
            "HUB_CULL": str(cull_seconds),
            "HUB_CONFIG": config,
        }
        command = [sys.executable, "-m", "jupyterhub", "-f", Path(__file__).with_name("hub_config.py")]
        self._process = subprocess.Popen(command, cwd=root, env=env)
        headers = {"Authorization": f"token {self.token}"}
        self.client = httpx.Client(base_url=self.url, headers=headers, trust_env=False, timeout=SECONDS)

    def _servers(self):
        time.sleep(0.1)
        assert self._process.poll() is None, "the hub has exited"
        with contextlib.suppress(httpx.HTTPError):
            return self.client.get("/hub/api/users/ada").raise_for_status().json()["servers"]
        return None

    def is_running(self, name=""):
        return self._servers().get(name, {}).get("ready", False)

    def start(self, name=""):
        """Start a server, unless it is running, and return its path."""
        wait_until(lambda: self._servers() is not None, SECONDS)
        if not self.is_running(name):
            self.client.post(f"/hub/api/users/ada/servers/{name}").raise_for_status()
            wait_until(lambda: self.is_running(name), SECONDS)
        return self._servers()[name]["url"]

    def open(self, notebook="train.ipynb", kernel="python3", server=""):
        self._pages.append(Page(self, self.start(server), notebook, kernel))
        return self._pages[-1]

    def stop(self):
        """Stop ada's servers. As in a container, none of their processes gets time to finish."""
        processes = self._processes()
        for name in self._servers():
            self.client.delete(f"/hub/api/users/ada/servers/{name}").raise_for_status()
        _kill(processes)  # without namespaces, detached processes are still there
        wait_until(lambda: self._servers() == {} and not self._processes(), SECONDS)

    def _processes(self):
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.environ().get("LAKESHORE_HOME") == str(self.root / "ada" / ".lakeshore"):
                    found.append(process)
        return found

    def close(self):
        for page in self._pages:
            page.close()
        self.client.close()
        _kill([*psutil.Process(self._process.pid).children(recursive=True), *self._processes()])
        self._process.kill()
        self._process.wait()


def _kill(processes):
    for process in processes:
        with contextlib.suppress(psutil.Error):
            process.kill()
