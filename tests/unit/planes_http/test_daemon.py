"""The worker process on a control plane: flags, environment, and what a body may see."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.stored_texts import assert_not_stored
from support.waiting import wait_until
from unit.planes_http.scripted_server import TOKEN

from lakeshore import InvocationFailed, SyncQueue, thunk
from lakeshore.daemon import parse
from lakeshore.worker.children.spawned import Spawned


def daemon(*flags, **env):
    command = [sys.executable, "-m", "lakeshore.daemon", "--queue", "gpu", "--once", *flags]
    return subprocess.run(command, env={**os.environ, **env}, capture_output=True, text=True, timeout=60)


@pytest.fixture
def q(connect, server):
    return SyncQueue("gpu", dispatch=connect(server))


@pytest.mark.slow
def test_pickled_functions_run_only_with_allow_pickled(q, server, tmp_path):
    def local():
        return 42

    token = tmp_path / "token"
    token.write_text(f"{TOKEN}\n")
    refused = q.submit(thunk(local))
    done = daemon("--url", server.url, "--token-file", str(token), "--root", str(tmp_path))
    assert done.returncode == 0, done.stderr
    with pytest.raises(InvocationFailed, match="--allow-pickled"):
        q.result(refused)
    allowed = q.submit(thunk(local))
    done = daemon("--url", server.url, "--token-file", str(token), "--root", str(tmp_path), "--allow-pickled")
    assert done.returncode == 0, done.stderr
    assert q.result(allowed) == 42
    assert TOKEN not in done.stdout + done.stderr


@pytest.mark.slow
def test_the_daemon_reads_its_plane_from_the_environment(q, server, tmp_path):
    def squares(n):
        for i in range(n):
            yield i * i
        return "done"

    inv = q.submit(thunk(squares, 4))
    done = daemon(
        "--allow-pickled", "--root", str(tmp_path), LAKESHORE_URL=server.url, LAKESHORE_CLIENT_TOKEN=TOKEN
    )
    assert done.returncode == 0, done.stderr
    assert q.status(inv)["state"] == "succeeded", (q.status(inv), done.stderr)
    assert list(q.stream(inv)) == [0, 1, 4, 9]
    assert q.result(inv) == "done"


@pytest.mark.parametrize("saved", [b"\xef\xbb\xbf# the lab's\r\n'%s'\r\n", b"%s\n\n"])
def test_a_worker_reads_a_token_file_as_people_save_it(saved, tmp_path):
    (tmp_path / "token").write_bytes(saved % TOKEN.encode())
    flags = ["gpu", "--url", "http://127.0.0.1:1", "--token-file", str(tmp_path / "token")]
    _, environment, _ = parse(flags)
    assert environment.token == TOKEN
    assert environment.token_file == tmp_path / "token"


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_a_body_and_its_subprocesses_do_not_see_the_token(q, server, tmp_path, isolation):
    def look():
        import os
        import subprocess
        import sys

        code = "import os; print(dict(os.environ))"
        started = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
        return [str(dict(os.environ)), started.stdout]

    inv = q.submit(thunk(look))
    done = daemon(
        *("--allow-pickled", "--isolation", isolation, "--root", str(tmp_path)),
        LAKESHORE_URL=server.url,
        LAKESHORE_CLIENT_TOKEN=TOKEN,
    )
    assert done.returncode == 0, done.stderr
    for seen in q.result(inv):
        assert "LAKESHORE_URL" in seen
        assert TOKEN not in seen


def test_a_worker_s_child_process_starts_without_the_token(monkeypatch):
    monkeypatch.setenv("LAKESHORE_CLIENT_TOKEN", TOKEN)
    monkeypatch.setenv("ORDINARY", "inherited-value")
    spawned = Spawned()
    try:
        started = Path(f"/proc/{spawned.process.pid}/environ")
        if not started.exists():
            pytest.skip("no /proc here")
        environment = wait_until(started.read_bytes)  # it is empty while the program is being loaded
        assert_not_stored(environment, TOKEN, control="inherited-value")
    finally:
        spawned.close()
    assert os.environ["LAKESHORE_CLIENT_TOKEN"] == TOKEN


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--url", "http://example.com", "--token", "s3cret"], "--insecure"),
        (["--url", "ftp://example.com"], "ftp"),
        (["--url", "http://example.com", "--token-file", "/no/such/file"], "--token-file"),
    ],
)
def test_a_bad_address_or_token_file_is_one_line(flags, message, absent_url):
    done = daemon(*flags, all_proxy=absent_url)
    assert done.returncode == 2
    assert message in done.stderr
    assert len(done.stderr.splitlines()) == 1
    assert "s3cret" not in done.stderr
