"""The tools that rules use: the plane under test, unique names, and assertions."""

from __future__ import annotations

import threading
import time
import uuid
from collections.abc import Callable, Iterable, Mapping
from concurrent import futures
from functools import partial
from typing import Any, TypeVar

from lakeshore.planes.contract import Claimed, ClaimSpec, Plane
from lakeshore.planes.deadline import in_thread

T = TypeVar("T")
E = TypeVar("E", bound=BaseException)
TINY_LEASE = 0.05
"""A lease, in seconds, that is short enough for a rule to wait until it expires."""
LONG_WAIT = 60.0
"""The timeout, in seconds, for a call that is expected to return without timing out."""
WAKE_SECONDS = 20.0
"""The time within which a blocked call must wake. It allows for a busy machine, and is below `LONG_WAIT`."""


class NotApplicable(Exception):
    """A rule cannot be tested, because the plane lacks an optional capability."""


class Case:
    """The plane and the unique names for one run of a rule. The default worker is ``"w"``.

    Attributes
    ----------
    plane : Plane
        The plane under test.
    queue, topic : str
        A queue and a topic that no other rule uses.
    spec : ClaimSpec
        A claim from that queue with the default options, for ``next=``.
    as_user : callable or None
        See `check`.
    """

    def __init__(self, plane: Plane, as_user: Callable[[str], Plane] | None = None) -> None:
        self.plane = plane
        self.as_user = as_user
        self._tag = uuid.uuid4().hex[:12]
        self.queue = f"q-{self._tag}"
        self.topic = f"t {self.id()}"
        self.spec = ClaimSpec(self.queue)

    def id(self, name: str = "a") -> str:
        """Return an id that no other rule uses."""
        return f"{self._tag}-{name}"

    def submit(self, name: str = "a", envelope: Any = b"e", **options: Any) -> str:
        """Submit to this case's queue."""
        return self.plane.submit(self.queue, envelope, id=self.id(name), **options)

    def submit_each(self, names: Iterable[str]) -> None:
        """Submit a job for each name, or for each letter of a string, one call at a time."""
        for name in names:
            self.submit(name)

    def claim(self, worker: str = "w", **options: Any) -> Claimed:
        """Claim from this case's queue, which must have a due job."""
        claimed = self.plane.claim(self.queue, worker, **options)
        holds(claimed is not None, "claim returned None although a job is due")
        assert claimed is not None
        return claimed

    def claimed(self, name: str = "a", **options: Any) -> Claimed:
        """Submit a job and claim it."""
        self.submit(name)
        return self.claim(**options)

    def row(self, name: str = "a") -> Mapping[str, Any]:
        """Return a job's row, which must exist."""
        row = self.plane.get(self.id(name))
        holds(row is not None, f"get({name!r}) returned None")
        assert row is not None
        return row

    def state(self, name: str = "a") -> str:
        """Return a job's state."""
        return str(self.row(name)["state"])

    def read(self, journal: str | None = None, *, since: int = -1, timeout: float = LONG_WAIT) -> list[Any]:
        """Read a journal to its end. The default is the journal of the job ``"a"``."""
        return list(self.plane.journal_read(journal or self.id(), since=since, timeout=timeout))


def holds(condition: bool, otherwise: str) -> None:
    """Fail with the message `otherwise` unless `condition` is true."""
    if not condition:
        raise AssertionError(otherwise)


def same(got: object, want: object, what: str) -> None:
    """Require `got` to equal `want`."""
    if got != want:
        raise AssertionError(f"{what}: expected {want!r}, got {got!r}")


def raises(error: type[E], what: str, call: Callable[..., object], /, *args: Any, **options: Any) -> E:
    """Require ``call(*args, **options)`` to raise `error`, and return what it raised."""
    try:
        answer = call(*args, **options)
    except error as raised:
        return raised
    raise AssertionError(f"{what}: expected {error.__name__}, but the call returned {answer!r}")


def lapse(lease: float = TINY_LEASE) -> None:
    """Sleep until a lease that was just granted has expired."""
    time.sleep(lease + 0.02)


def together(n: int, call: Callable[[int], T]) -> list[T]:
    """Call `call` with 0 to n-1 in parallel threads. Return the results, or raise the first failure."""
    barrier = threading.Barrier(n)

    def make(index: int) -> T:
        barrier.wait()
        return call(index)

    calls = [in_thread(partial(make, index)) for index in range(n)]
    for each in calls:
        futures.wait([each], LONG_WAIT)
    answers = [each.result() for each in calls if each.done()]
    holds(len(answers) == n, f"a call did not return within {LONG_WAIT:g} s")
    return answers


def takes(seconds: float, call: Callable[[], T], what: str) -> T:
    """Require `call` to block for `seconds`, and to return within `WAKE_SECONDS` after that."""
    began = time.monotonic()
    answer = call()
    took = time.monotonic() - began
    # The lower bound allows for clocks that are coarse or belong to another machine.
    holds(
        0.8 * seconds <= took < seconds + WAKE_SECONDS,
        f"{what}: expected the call to take {seconds} s, but it took {took:.2f} s",
    )
    return answer


def wakes(wait: Callable[[], T], event: Callable[[], object], *, what: str) -> T:
    """Start `wait` in a thread, call `event`, and require `wait` to return within `WAKE_SECONDS`."""
    waiting = in_thread(wait)
    time.sleep(0.15)  # gives the call time to block; if it is slower than this, the rule still passes
    if waiting.done():
        outcome = waiting.exception() or waiting.result()
        raise AssertionError(f"{what}: expected the call to block, got {[outcome]}")
    event()
    futures.wait([waiting], WAKE_SECONDS)
    holds(waiting.done(), f"{what}: the blocked call did not wake within {WAKE_SECONDS:g} s")
    return waiting.result()
