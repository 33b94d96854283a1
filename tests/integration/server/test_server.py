"""The control plane as a process: its options, shutdown and restart, and that it never reveals tokens."""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import os
import signal
import socket
import stat
import subprocess
import sys
import threading
import time

import httpx
import pytest
from integration.served import Process
from support.stored_texts import assert_not_stored
from support.waiting import wait_until

from lakeshore import DispatchError, HttpDispatch, SyncQueue, thunk
from lakeshore.cli.app import run
from lakeshore.planes.default import default_plane, set_default_plane


@pytest.fixture
def cli(tmp_path, monkeypatch, capsys):
    """Run a command line in this process: ``cli("token", "list")`` gives code, stdout, stderr."""
    monkeypatch.setenv("LAKESHORE_HOME", str(tmp_path))

    def call(*argv: str, **env: str) -> tuple[int, str, str]:
        with monkeypatch.context() as patch:
            for name, value in env.items():
                patch.setenv(name, value)
            code = run(list(argv))
            if env:
                default_plane().close()
                set_default_plane(None)
        return code, *capsys.readouterr()

    return call


@pytest.mark.quick
def test_a_laptop_needs_no_other_set_up(tmp_path, cli):
    with Process(tmp_path) as server:
        file = next(path for path in (tmp_path / "tokens").iterdir() if "127.0.0.1" in path.name)
        assert stat.S_IMODE(file.stat().st_mode) == 0o600
        assert stat.S_IMODE(file.parent.stat().st_mode) == 0o700
        first = server.token
        assert file.read_text().strip() == first
        # The command line, a worker and notebook code need only LAKESHORE_URL to find the token.
        with contextlib.closing(HttpDispatch(server.url, token=first)) as plane:
            q = SyncQueue("gpu", dispatch=plane)
            inv = q.submit(thunk(lambda *n: sum(n), 1, 2, 3))
            worker = [sys.executable, "-m", "lakeshore.daemon", "--queue", "gpu", "--once", "--allow-pickled"]
            env = {**os.environ, "LAKESHORE_HOME": str(tmp_path), "LAKESHORE_URL": server.url}
            done = subprocess.run([*worker, "--root", str(tmp_path)], env=env, capture_output=True, text=True)
            assert done.returncode == 0, done.stderr
            assert q.result(inv, timeout=60) == 6
        by_name = server.url.replace("127.0.0.1", "localhost")
        for url in (server.url, by_name):
            code, out, err = cli("queues", "--json", LAKESHORE_URL=url)
            assert code == 0, err
            assert json.loads(out) == {"gpu": {"succeeded": 1}}
        code, _, err = cli("queues", LAKESHORE_URL=server.url, LAKESHORE_HOME=str(tmp_path / "else"))
        assert code == 3
        assert "401" in err
    with Process(tmp_path) as again:
        assert "lsk_" not in again.said  # printed once
        with contextlib.closing(HttpDispatch(again.url, token=first)) as plane:
            assert plane.queues() == {"gpu": {"succeeded": 1}}


def test_tokens_are_created_listed_and_revoked(tmp_path, cli):
    with Process(tmp_path) as server:
        made = cli("token", "create", "--role", "producer", "--name", "ci", "--expires", "30d")
        token = made[1].strip()
        told = json.loads(cli("token", "create", "--role", "worker", "--namespace", "x", "--json")[1])
        with contextlib.closing(HttpDispatch(server.url, token=token)) as plane:
            plane.submit("gpu", b"e", id="a")
            with pytest.raises(DispatchError, match="403"):
                plane.claim("gpu", "w")
            rows = json.loads(cli("token", "list", "--json")[1])
            assert [(row["role"], row["namespace"]) for row in rows[:2]] == [
                ("worker", "x"),
                ("producer", "default"),
            ]
            assert rows[1]["last_used_at"] is not None
            assert rows[1]["expires_at"] > time.time() + 29 * 86400
            _, out, err = cli("token", "list")
            assert rows[1]["id"] in out
            assert token not in out + err
            assert told["token"] not in out + err
            assert cli("token", "revoke", rows[1]["id"])[0] == 0
            with pytest.raises(DispatchError, match="401"):
                wait_until(lambda: plane.queues() is None)  # succeeds until the server's cache expires
    assert_not_stored(tmp_path, token, told["token"], control=rows[1]["id"])
    for argv in (
        ("create", "--role", "king"),
        ("create", "--namespace", "*"),
        ("create", "--expires", "soon"),
        ("revoke", "abcdef"),
        ("revoke", "a"),
    ):
        code, out, err = cli("token", *argv)
        assert code in (2, 3), argv
        assert (out, len(err.splitlines())) == ("", 1)


@pytest.mark.parametrize(
    ("flags", "code", "said"),
    [
        (["--host", "0.0.0.0", "--no-auth"], 2, "--no-auth"),
        (["--host", "0.0.0.0"], 2, "--insecure"),
        (["--ssl-certfile", "/no/such.pem"], 2, "'/no/such.pem'"),
        (["--ssl-keyfile", "/no/such.pem"], 2, "--ssl-certfile"),
        (["--store", "mysql://x/y"], 3, "SQLite file"),
        (["--store", "/no/such/folder/d.sqlite"], 3, "/no/such/folder"),
        (["--max-body", "lots"], 2, "'lots'"),
        (["--legacy-lease", "x"], 2, "--legacy-lease 'x'"),
        (["--log", "xml"], 2, "'xml'"),
        (["--host", "192.0.2.1", "--insecure"], 3, "192.0.2.1"),
    ],
)
def test_an_invalid_serve_option_is_one_line(cli, monkeypatch, flags, code, said):
    bind = socket.socket.bind

    def bind_only_to_loopback(sock, address):
        if address[0] != "127.0.0.1":
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
        bind(sock, address)

    monkeypatch.setattr(socket.socket, "bind", bind_only_to_loopback)
    got, _, err = cli("serve", "--port", "0", *flags)
    assert got == code, err
    assert said in err
    assert len(err.splitlines()) == 1


def test_a_port_in_use_is_one_line(cli):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        code, _, err = cli("serve", "--port", str(taken.getsockname()[1]))
    assert (code, len(err.splitlines())) == (3, 1)
    assert "--port" in err


def test_it_is_served_over_tls(tmp_path, cli):
    made = subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", tmp_path / "key.pem"]
        + ["-out", tmp_path / "cert.pem", "-days", "2", "-subj", "/CN=localhost"]
        + ["-addext", "subjectAltName=IP:127.0.0.1"],
        capture_output=True,
    )
    if made.returncode:
        pytest.skip("no openssl to make a certificate with")
    flags = ("--ssl-certfile", str(tmp_path / "cert.pem"), "--ssl-keyfile", str(tmp_path / "key.pem"))
    with Process(tmp_path, *flags) as server:
        assert server.url.startswith("https://")
        env = {"LAKESHORE_URL": server.url, "SSL_CERT_FILE": str(tmp_path / "cert.pem")}
        assert cli("queues", **env)[:2] == (0, "no queues\n")


@pytest.mark.variants(first=1)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_waiting_clients_survive_a_restart(tmp_path, number):
    with (
        Process(tmp_path, "--no-auth") as server,
        contextlib.closing(HttpDispatch(server.url, timeout=60)) as plane,
    ):
        plane.submit("gpu", b"e", id="a")
        claimed = plane.claim("gpu", "w", lease=600)
        got: dict[str, object] = {}
        calls = [
            lambda: got.update(result=plane.result("a", timeout=120)),
            lambda: got.update(frames=list(plane.journal_read("a", timeout=120))),
            lambda: got.update(claim=plane.claim("other", "w", wait=120)),
        ]
        threads = [threading.Thread(target=call, daemon=True) for call in calls]
        for thread in threads:
            thread.start()
        plane.journal_append("a", None, b"1", worker_id="w", fence=claimed.fence)
        with httpx.Client(base_url=server.url, timeout=60) as http:
            wait_until(lambda: "lakeshore_waiters 3.0" in http.get("/metrics").text)
        assert server.stop(number) == 0
        assert "ERROR" not in server.said, "requests were cancelled instead of drained"
        server.start()
        plane.journal_append("a", None, b"2", worker_id="w", fence=claimed.fence)
        plane.submit("other", b"e", id="b")
        plane.ack("a", "w", result=b"r", fence=claimed.fence)
        for thread in threads:
            thread.join(60)
    assert got["result"] == b"r"
    assert got["frames"] == [(0, b"1"), (1, b"2")]
    assert got["claim"].id == "b"
    assert "Traceback" not in server.said


def test_a_token_appears_in_no_output(tmp_path, caplog, capfd):
    caplog.set_level(logging.DEBUG)
    with Process(tmp_path, "--log", "json") as server:
        token = server.token
        printed = server.said
        plane, stranger = HttpDispatch(server.url, token=token), HttpDispatch(server.url, token=token[:-1])
        errors: list[object] = [repr(plane)]
        plane.submit("gpu", b"e", id="a")
        list_of = [
            lambda: plane.submit("gpu", b"other", id="a"),
            lambda: plane.ack("a", "w"),
            lambda: plane.result("no-such"),
            lambda: stranger.queues(),
        ]
        for call in list_of:
            with pytest.raises(DispatchError) as caught:
                call()
            error: BaseException | None = caught.value
            while error is not None:
                errors += [repr(error), str(error), error.args]
                error = error.__cause__ or error.__context__
        with httpx.Client(
            base_url=server.url, headers={"Authorization": f"Bearer {token}"}, timeout=60
        ) as http:
            metrics = http.get("/metrics")
            assert metrics.status_code == 200
            for path in (
                f"/{token}",
                f"/v1/namespaces/{token}/queues",
                f"/v1/namespaces/default/queues?token={token}",
            ):
                http.get(path)
            http.post("/v1/daemon/poll", content=token.encode())
            http.get("/healthz", headers={"X-Token": token, "User-Agent": token, "Origin": f"http://{token}"})
            http.request(token[:10], "/healthz")
        plane.close()
        stranger.close()
        assert 'lakeshore_jobs{namespace="default",queue="gpu",state="queued"} 1.0' in metrics.text
    said = server.said.replace(printed, "", 1)
    lines = [json.loads(line) for line in said.splitlines()]
    assert {"at", "client", "method", "route", "status", "ms", "token"} <= lines[0].keys()
    seen = "".join(map(str, [said, metrics.text, errors, caplog.text, *capfd.readouterr()]))
    assert token not in seen
    assert token[4:-1] not in seen
