"""The client in forked processes, under Ctrl-C, and its imports."""

import os
import signal
import subprocess
import sys
import threading
import time

import pytest
from support.waiting import wait_until
from unit.planes_http.scripted_server import status

from lakeshore.planes.protocol import HOLD_SECONDS


def child(work):
    """Run `work` in a forked child and return its exit code; a child that hangs is killed."""
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            work()
            code = 0
        finally:
            os._exit(code)
    end = time.monotonic() + 60
    while time.monotonic() < end:
        done, code = os.waitpid(pid, os.WNOHANG)
        if done:
            return os.waitstatus_to_exitcode(code)
        time.sleep(0.01)
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    return -signal.SIGKILL


@pytest.mark.slow
def test_a_forked_child_has_connections_of_its_own(server, connect):
    plane = connect(server)
    plane.submit("gpu", b"e", id="before")
    stop = threading.Event()

    def busy():
        n = 0
        while not stop.is_set():
            plane.submit("gpu", b"e", id=f"busy-{n}")
            n += 1

    thread = threading.Thread(target=busy)
    thread.start()
    try:
        for n in range(10):
            assert child(lambda n=n: plane.submit("gpu", b"e", id=f"child-{n}")) == 0
    finally:
        stop.set()
        thread.join()
    plane.submit("gpu", b"e", id="after")
    ids = {row["id"] for row in server.plane.invocations(limit=10_000)}
    assert {"before", "after", *(f"child-{n}" for n in range(10))} <= ids


def test_a_closed_client_stays_closed_in_a_child(server, connect):
    plane = connect(server)
    plane.close()
    assert child(lambda: plane.count("gpu")) == 1


WAIT = """
import sys
from lakeshore import HttpDispatch
from lakeshore.planes.http import client
client.FIRST_PAUSE = client.LONGEST_PAUSE = 600
plane = HttpDispatch(sys.argv[1], timeout=3600)
try:
    {call}
except KeyboardInterrupt:
    print("interrupted", flush=True)
print(plane.submit("gpu", b"e", id="again"), flush=True)
"""


def interrupt(server, call):
    """Send Ctrl-C to a process that is blocked in `call`, and check that its client still works."""
    command = [sys.executable, "-c", WAIT.format(call=call), server.url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            wait_until(lambda: server.seen, 60)
            time.sleep(0.1)  # gives the call time to block
            process.send_signal(signal.SIGINT)
            # The response to a long poll would also let the interrupt through, so do not wait that long.
            assert process.communicate(timeout=HOLD_SECONDS - 5)[0] == "interrupted\nagain\n"
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [
        "plane.result('a', timeout=None)",
        "list(plane.journal_read('a', timeout=None))",
        "plane.claim('empty', 'w', wait=600)",
    ],
)
def test_ctrl_c_ends_a_wait_at_once(server, call):
    server.plane.submit("gpu", b"e", id="a")
    interrupt(server, call)


@pytest.mark.slow
def test_ctrl_c_ends_a_pause_between_retries(legacy):
    legacy.script["submit"] = [status(503)]
    interrupt(legacy, "plane.submit('gpu', b'e', id='a')")


@pytest.mark.slow
def test_httpx_is_loaded_by_the_first_client_alone():
    code = (
        "import sys, lakeshore; lakeshore.HttpDispatch; import lakeshore.planes.default;"
        "print('httpx' in sys.modules); lakeshore.HttpDispatch('https://x.example').close();"
        "print('httpx' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["False", "True"]
