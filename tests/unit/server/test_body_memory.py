"""The memory that request bodies may use together, and how long they may take."""

from __future__ import annotations

import contextlib
import hashlib
import threading
import time
from typing import Any

import pytest
from support.waiting import wait_until

from lakeshore.planes.protocol import digest_header
from lakeshore.server import Options, context

SUBMIT = "/v1/namespaces/default/producer/submit"
LARGE = 90_000


def begin(served: Any, token: str, *, path: str = SUBMIT, size: int = LARGE, sent: int = LARGE // 2) -> Any:
    """Send part of a body, and return the connection."""
    connection = served.connect()
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n"
    connection.sendall(f"{head}Content-Length: {size}\r\n\r\n".encode() + b"\x81" * sent)
    return connection


def job(served: Any, token: str, id: str, size: int) -> Any:
    body = {"invocation_id": id, "queue": "gpu", "args_blob": b"e" * size, "run_config": {"queue": "gpu"}}
    return served.post(SUBMIT, body, token=token)


def test_body_memory_is_limited_per_token_and_in_total(serve: Any) -> None:
    served = serve(auth=True, body_limit=100_000, held_bytes=400_000, body_seconds=600)
    bodies = served.app.context.bodies
    greedy, others = served.token("producer"), [served.token("producer") for _ in range(3)]
    with contextlib.ExitStack() as stack:
        stack.enter_context(begin(served, greedy))
        wait_until(lambda: bodies.held == LARGE)
        again = stack.enter_context(begin(served, greedy))
        reply = again.recv(4096)
        while b"}}" not in reply:
            reply += again.recv(4096)
        assert b" 429 " in reply
        assert b"retry-after: 1" in reply.lower()
        assert b"100,000" in reply
        assert bodies.held == LARGE
        # Requests with another token, and requests without a payload, are accepted.
        assert job(served, others[0], "a", LARGE - 200).status_code == 200
        worker = served.token("worker")
        assert served.poll(token=worker)[0]["invocation_id"] == "a"
        for n, token in enumerate(others):
            stack.enter_context(begin(served, token))
            wait_until(lambda n=n: bodies.held == (n + 2) * LARGE)
        late = stack.enter_context(begin(served, served.token("producer")))
        reply = late.recv(4096)
        assert b" 503 " in reply
        assert b"retry-after: 1" in reply.lower()
        beat = {"invocation_id": "a", "worker_id": "w", "lease": 30}
        assert served.post("/v1/daemon/heartbeat", beat, token=worker).status_code == 200
    wait_until(lambda: bodies.held == 0)  # the senders are gone
    assert job(served, greedy, "b", LARGE - 200).status_code == 200
    assert bodies.held == 0
    assert not bodies._of


def test_a_chunked_body_is_counted_as_it_arrives(serve: Any) -> None:
    served = serve(auth=True, body_limit=100_000, held_bytes=100_000, body_seconds=600)
    token = served.token("producer")
    with begin(served, token), served.connect() as second:
        wait_until(lambda: served.app.context.bodies.held == LARGE)
        head = f"POST {SUBMIT} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n"
        part = b"2710\r\n" + b"x" * 10_000 + b"\r\n"
        second.sendall(f"{head}Transfer-Encoding: chunked\r\n\r\n".encode() + 2 * part)
        assert b" 429 " in second.recv(4096)


def test_a_body_that_waits_for_the_store_counts_until_it_is_answered(serve: Any, monkeypatch: Any) -> None:
    served = serve(auth=True, body_limit=100_000, held_bytes=100_000)
    token, go_on = served.token("producer"), threading.Event()
    plain = context.ServerContext._run

    async def slow(self: Any, threads: Any, verb: Any, *args: Any, **kwargs: Any) -> Any:
        def wait() -> Any:
            assert threads is not self._writers or go_on.wait(60)
            return verb(*args, **kwargs)

        return await plain(self, threads, wait)

    served.submit("warm", token=token)  # records the token's use, so that later requests do not
    monkeypatch.setattr(context.ServerContext, "_run", slow)
    answers: list[Any] = []
    first = threading.Thread(target=lambda: answers.append(job(served, token, "a", LARGE)))
    first.start()
    try:
        wait_until(lambda: served.app.context.bodies.held > LARGE)
        assert job(served, token, "b", LARGE).status_code == 429
    finally:
        go_on.set()
        first.join(60)
    assert [each.status_code for each in answers] == [200]
    assert served.app.context.bodies.held == 0


def test_a_body_that_stalls_times_out(serve: Any) -> None:
    served = serve(auth=True, body_seconds=0.2)
    # At the minimum rate, the bytes that were sent would allow half an hour.
    with begin(served, served.token("producer"), size=5_000_000, sent=2_000_000) as silent:
        assert b" 408 " in silent.recv(4096)
    wait_until(lambda: served.app.context.bodies.held == 0)


@pytest.mark.timing
def test_a_body_that_trickles_does_not_time_out(serve: Any) -> None:
    served = serve(auth=True, body_seconds=1.5)
    with begin(served, served.token("producer"), size=20_000, sent=0) as steady:
        for _ in range(20):
            time.sleep(0.1)
            steady.sendall(b"\x81" * 1000)
        assert b" 400 " in steady.recv(4096)  # the whole body was read


def begin_upload(served: Any) -> tuple[str, Any]:
    """Send part of a file, and return its signed URL and the connection."""
    presign = "/v1/namespaces/default/storages/files/presign"
    headers = {"Authorization": f"Bearer {served.token('producer')}"}
    url = served.http.post(presign, json={"key": "k", "operation": "put"}, headers=headers).json()["url"]
    head = f"PUT {url.removeprefix(served.url)} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 500000\r\n\r\n"
    connection = served.connect()
    connection.sendall(head.encode() + b"x" * 1000)
    return url, connection


def test_a_file_upload_counts_only_its_buffer(serve: Any, tmp_path: Any) -> None:
    served = serve(auth=True, body_limit=300_000, held_bytes=300_000, body_seconds=600, storage=str(tmp_path))
    url, silent = begin_upload(served)
    with silent:
        wait_until(lambda: served.app.context.bodies.held > 0)
        assert served.http.put(url, content=b"y").status_code == 429
    wait_until(lambda: served.app.context.bodies.held == 0)
    data = b"z" * 1_000_000  # larger than the memory limit
    digest = {"Repr-Digest": digest_header(hashlib.sha256(data).hexdigest())}
    assert served.http.put(url, content=data, headers=digest).status_code == 200


def test_a_file_upload_that_stalls_times_out(serve: Any, tmp_path: Any) -> None:
    served = serve(auth=True, storage=str(tmp_path))
    bodies = served.app.context.bodies
    bodies._options = Options(body_seconds=0.5)
    with begin_upload(served)[1] as silent:
        assert b" 408 " in silent.recv(4096)
    wait_until(lambda: bodies.held == 0)


@pytest.mark.parametrize(
    ("options", "all_bytes", "token_bytes"),
    [
        ({}, 512 << 20, 128 << 20),
        ({"body_limit": 1000}, 8000, 2000),
        ({"body_limit": 1000, "held_bytes": 2000}, 2000, 1000),
        ({"body_limit": 1000, "held_bytes": 1}, 1000, 1000),
    ],
)
def test_one_body_always_fits(options: dict[str, int], all_bytes: int, token_bytes: int) -> None:
    limits = Options(**options)  # type: ignore[arg-type]
    assert (limits.all_bytes, limits.token_bytes) == (all_bytes, token_bytes)
