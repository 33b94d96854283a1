"""Forwarded ports and dashboards, on machines whose loopback this one cannot reach."""

import contextlib
import os
import re
import signal
import socket
import time
from importlib.util import find_spec

import httpx
import psutil
import pytest
from support.cells import GATE
from support.kernel import SECONDS
from support.lab_machine import SYSTEM_PYTHON
from support.notebook import notebooks
from support.slurm_cluster import needs_slurm
from support.waiting import disappearing, wait_until

from lakeshore.kernel.client.specs import Spec

pytestmark = [pytest.mark.slow, needs_slurm, pytest.mark.timeout(900)]
SERVER = """\
def serve():
    import socketserver, threading
    class Reverse(socketserver.StreamRequestHandler):
        def handle(self):
            self.wfile.write(self.rfile.read()[::-1])
    socketserver.TCPServer.allow_reuse_address = True
    server = socketserver.TCPServer(("127.0.0.1", 7860), Reverse)
    threading.Thread(target=server.serve_forever, daemon=True).start()
serve()
"""


@pytest.fixture
def lab(cluster, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SSH", cluster.ssh)
    return cluster


@pytest.fixture
def on_node(lab, folder, home):
    Spec("lakeshore-cluster", "cluster", python=SYSTEM_PYTHON, slurm="--gres=gpu:1").install()
    with notebooks(folder, home, "lakeshore-cluster") as open_notebook:
        yield open_notebook


def exchange(port, data=b"ab"):
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), SECONDS) as connection:
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        with connection.makefile("rb") as reply:
            return reply.read()
    return b""


def wait_for_server(port):
    wait_until(lambda: exchange(port) == b"ba" or time.sleep(0.2), SECONDS)


def addresses(nb, port):
    sockets = psutil.Process(nb.manager.provisioner.pid).net_connections()
    return [each.laddr.ip for each in sockets if each.status == "LISTEN" and each.laddr.port == port]


@pytest.mark.long
def test_a_port_outlasts_the_link_the_relay_and_the_allocation(lab, on_node, far_folder):
    nb = on_node()
    nb.ok(SERVER)
    busy = nb.send(GATE)
    wait_until((far_folder / "started").exists, SECONDS)
    port = int(re.search(r"localhost:(\d+)", nb.run("%lakeshore kernel forward 7860").text)[1])
    assert addresses(nb, port) == ["127.0.0.1"]
    data = os.urandom(20 << 20)
    assert exchange(port, data) == data[::-1]
    lab.cut()
    wait_for_server(port)
    (far_folder / "go").touch()
    nb.wait(busy)

    nb.signal(signal.SIGKILL)
    nb = on_node()
    assert f"localhost:{port}" in nb.run("%lakeshore kernel forward").text
    wait_for_server(port)
    nb.ok("%lakeshore kernel stop")
    wait_until(lambda: not lab.jobs() or time.sleep(0.2), SECONDS)
    assert exchange(port) == b""
    nb.ok("serve()")
    wait_for_server(port)

    nb.ok("%lakeshore kernel forward 7860 --stop")
    wait_until(lambda: not addresses(nb, port))
    for wrong in ("0", "65536", "web", "--stop", "7860 --stop"):
        assert nb.run(f"%lakeshore kernel forward {wrong}").error == "UsageError"


@pytest.mark.skipif(find_spec("tensorboard") is None, reason="tensorboard is not installed")
def test_tensorboard_opens_although_its_port_is_taken_here(readable_packages, lab, on_node):
    program = lab.bin / "tensorboard"
    program.write_text(
        f'#!/bin/sh\nPYTHONPATH={readable_packages} exec {SYSTEM_PYTHON} -m tensorboard.main "$@"\n'
    )
    program.chmod(0o755)
    nb = on_node()
    nb.ok(f"import sys\nsys.path.append({readable_packages!r})", "%load_ext tensorboard")
    nb.ok(f"%env TENSORBOARD_BINARY={program}")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        wanted = taken.getsockname()[1]
        seen = nb.run(f"%tensorboard --logdir runs --port {wanted}")
    assert "ERROR" not in seen.text, seen.text
    (port,) = re.findall(r"const port = (\d+)", str(seen.messages))
    assert int(port) != wanted
    reply = httpx.get(f"http://127.0.0.1:{port}/data/logdir", timeout=SECONDS, trust_env=False)
    assert reply.json() == {"logdir": "runs"}
    assert re.findall(r"const port = (\d+)", str(nb.recall()[1])) == [port]

    with disappearing(lambda: lab.processes("tensorboard.main")):
        nb.kill()
    assert "Reusing" not in nb.run(f"%tensorboard --logdir runs --port {wanted}").text
    assert httpx.get(reply.url, timeout=SECONDS, trust_env=False).json() == reply.json()
