"""LAKESHORE_CA_FILE applies to every connection to a control plane, and to no other connection."""

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys

import pytest
from integration.served import Process

from lakeshore import DispatchError, HttpDispatch, PlaneUnavailable, Queue, SyncQueue, thunk
from lakeshore.planes.http.access import certificates
from lakeshore.planes.http.connection import plane_certificates

pytestmark = pytest.mark.skipif(not shutil.which("openssl"), reason="no openssl to make a certificate with")


def certify(folder, name, *options):
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"]
    command += ["-nodes", "-keyout", f"{name}.key", "-out", f"{name}.pem", "-subj", f"/CN={name}"]
    subprocess.run([*command, *options], cwd=folder, check=True, capture_output=True)


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    folder = tmp_path_factory.mktemp("keys")
    for name in ("ca", "other"):
        certify(folder, name, "-addext", "keyUsage=critical,keyCertSign")
    certify(
        folder,
        "server",
        "-CA",
        "ca.pem",
        "-CAkey",
        "ca.key",
        "-addext",
        "subjectAltName=IP:127.0.0.1",
        "-addext",
        "basicConstraints=critical,CA:FALSE",
    )
    return folder


def test_clients_workers_and_child_jobs_trust_the_authority(keys, tmp_path, monkeypatch):
    def parent(data):
        import httpx

        from lakeshore import SyncQueue, run, thunk

        os.chdir("/")
        child = SyncQueue("children").submit(thunk(pow, 2, 3))
        run.write("model.pt").write_bytes(data)
        try:
            httpx.get(os.environ["LAKESHORE_URL"])
        except httpx.ConnectError as error:
            return str(child), str(error), "model.pt"

    flags = ("--ssl-certfile", str(keys / "server.pem"), "--ssl-keyfile", str(keys / "server.key"))
    with Process(tmp_path, "--no-auth", *flags) as server, contextlib.ExitStack() as stack:
        monkeypatch.setenv("LAKESHORE_CA_FILE", str(keys / "other.pem"))
        with contextlib.closing(HttpDispatch(server.url)) as plane:
            with pytest.raises(PlaneUnavailable, match=r"Set LAKESHORE_CA_FILE.*other\.pem"):
                plane.queues()

        env = os.environ | {"LAKESHORE_URL": server.url, "LAKESHORE_CA_FILE": "ca.pem", "no_proxy": "*"}
        env["LAKESHORE_HOME"] = str(tmp_path / "worker")
        command = [sys.executable, "-m", "lakeshore.daemon", "--queue", "gpu", "--allow-pickled"]
        worker = stack.enter_context(subprocess.Popen(command, cwd=keys, env=env))
        stack.callback(worker.terminate)
        monkeypatch.setenv("LAKESHORE_CA_FILE", str(keys / "ca.pem"))
        monkeypatch.chdir(tmp_path)
        plane = stack.enter_context(contextlib.closing(HttpDispatch(server.url)))
        q, data = SyncQueue("gpu", dispatch=plane), os.urandom(3 * 2**20)
        job = q.submit(thunk(parent, data))
        child, refusal, key = asyncio.run(Queue("gpu", dispatch=plane).result(job, timeout=120))
        assert plane.get(child)["queue"] == "children"
        assert "CERTIFICATE_VERIFY_FAILED" in refusal
        assert q.fetch(job, key).read_bytes() == data


def test_the_public_authorities_remain(keys, monkeypatch):
    usual = certificates().cert_store_stats()["x509"]
    monkeypatch.setenv("LAKESHORE_CA_FILE", str(keys / "ca.pem"))
    assert plane_certificates().cert_store_stats()["x509"] == usual + 1
    assert certificates().cert_store_stats()["x509"] == usual


@pytest.mark.parametrize("name", ["missing.pem", ".", "ca.key", "~nobody-at-all/ca.pem"])
def test_a_bad_path_gets_one_sentence(name, keys, monkeypatch):
    monkeypatch.chdir(keys)
    monkeypatch.setenv("LAKESHORE_CA_FILE", name)
    with pytest.raises(DispatchError, match="LAKESHORE_CA_FILE must be the path") as caught:
        HttpDispatch("https://127.0.0.1")
    assert not isinstance(caught.value, PlaneUnavailable), "a worker would wait forever"
    assert ". " not in str(caught.value)
