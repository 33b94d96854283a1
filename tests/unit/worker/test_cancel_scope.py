"""`CancelScope` stops a body from another thread: never after its end, never in a shield."""

import subprocess
import sys
import threading
import time

import pytest
from support.long_form import LONG

from lakeshore.errors import JobCancelled
from lakeshore.worker.cancel import CancelScope


def stop_soon(cancel, reason="cancelled"):
    threads.append(threading.Thread(target=lambda: (started.wait(60), cancel.stop(reason)), daemon=True))
    threads[-1].start()


started = threading.Event()
threads = []
"""Kept: without the GIL, the end of a thread object may run in the body's thread, and swallow the stop."""


@pytest.fixture(autouse=True)
def _fresh():
    started.clear()


def spin():
    started.set()
    until = time.monotonic() + 60
    while time.monotonic() < until:
        pass


def test_a_spinning_body_is_stopped():
    cancel = CancelScope()
    stop_soon(cancel)
    value, failure = cancel.run(spin)
    assert value is None
    assert isinstance(failure, JobCancelled)
    assert cancel.reason == "cancelled"


def test_except_exception_does_not_catch_the_stop():
    cancel = CancelScope()
    stop_soon(cancel)

    def body():
        try:
            spin()
        except Exception:
            return "eaten"

    assert isinstance(cancel.run(body)[1], JobCancelled)


def test_the_first_reason_stays():
    cancel = CancelScope()
    with pytest.raises(JobCancelled), cancel:
        cancel.stop("timeout")
        cancel.stop("lost")
    assert cancel.reason == "timeout"


def test_a_stop_after_the_end_has_no_effect():
    cancel = CancelScope()
    assert cancel.run(lambda: 7) == (7, None)
    cancel.stop("cancelled")
    assert cancel.reason is None
    for _ in range(1000):
        pass


def test_a_stop_waits_for_the_end_of_a_shield():
    cancel = CancelScope()
    done = []

    def body():
        with cancel:
            stopper = threading.Thread(target=cancel.stop, args=("timeout",))
            stopper.start()
            stopper.join()
            done.extend(range(100))
        done.append("after")

    _, failure = cancel.run(body)
    assert isinstance(failure, JobCancelled)
    assert done == list(range(100))


def test_a_stopped_body_enters_no_shield():
    cancel = CancelScope()
    cancel.reason = "lost"
    with pytest.raises(JobCancelled), cancel:
        pytest.fail("entered")


def test_a_stop_at_any_moment_ends_the_body_once():
    """The race of end and stop, many times: what comes back is the value or the stop, and then silence."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        for n in range(600 if LONG else 180):
            _race(n % 60)
    finally:
        sys.setswitchinterval(before)


def _race(n):
    cancel = CancelScope()
    near = []

    def stop():
        while not near:
            pass
        cancel.stop("lost")

    def body():
        stopper.start()
        near.append(True)
        for _ in range(n):
            pass
        return "value"

    stopper = threading.Thread(target=stop)
    value, failure = cancel.run(body)
    near.append(True)
    stopper.join()
    for _ in range(50):
        pass
    assert (value == "value") != isinstance(failure, JobCancelled)


def test_a_debugger_works_after_a_cancellation():
    program = """
import sys
from lakeshore.worker.cancel import CancelScope
cancel = CancelScope()
_, error = cancel.run(cancel.stop, "cancelled")
sys.settrace(lambda *_: None)
print((lambda: type(error).__name__)())
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "JobCancelled\n"
