"""Wait for a condition that another thread or process makes true, and limit the duration of a block."""

import time
from contextlib import contextmanager


def wait_until(condition, timeout=60.0):
    """Return the first true value of `condition()`; fail after `timeout` seconds."""
    started = time.monotonic()
    while True:
        began = time.monotonic()
        value = condition()
        if value:
            return value
        now = time.monotonic()
        assert now < started + timeout, f"not true within {timeout} s"
        # A long wait or an expensive condition polls less often, and leaves the cores to what it waits for.
        pause = max(0.005, (now - started) / 50, 8 * (now - began))
        time.sleep(min(pause, 0.1))


@contextmanager
def disappearing(search, timeout=60.0):
    """Fail unless `search()` yields something before the block, and nothing soon after it."""
    assert list(search()), "the search finds nothing, so it cannot show that anything disappears"
    yield
    wait_until(lambda: not list(search()), timeout)


@contextmanager
def within(seconds):
    """Fail when the block takes longer."""
    started = time.monotonic()
    yield
    assert (took := time.monotonic() - started) < seconds, f"took {took:.2f} s, more than {seconds} s"
