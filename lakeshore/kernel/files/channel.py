"""`Channel`: the relay's connection to a process on the host, such as its depot, and what both send."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Container
from typing import Any, Final, NamedTuple

from lakeshore.base.locks import Lock
from lakeshore.kernel.packets import packed, unpacker
from lakeshore.planes.ssh.command import Session

READY: Final = "depot"
UNSEEN: Final = "unseen"
"""A `Pair.far` that equals no state, so that the host's file still counts as changed."""
IN_USE: Final = (
    "the host is writing {}, so your version was not sent. It follows when the host has finished, unless the "
    "host's version has changed."
)
"""The remark about a file that must be offered again."""


class Channel:
    """Calls the methods of that process from any thread. After a failure, the next call starts another.

    The `one_way` methods get no reply, so their calls take no round trip. A later call raises their failure.
    """

    def __init__(self, start: Callable[[], Session], one_way: Container[str] = ()) -> None:
        self._start = start
        self._one_way = one_way
        self._lock = Lock()
        self._session: Session | None = None
        self.n_failures = 0

    def call(self, verb: str, *arguments: Any) -> Any:
        """Return the result of a method, or raise `SshFailed`."""
        with self._lock, contextlib.ExitStack() as on_failure:
            on_failure.callback(self.close)
            session = self._session or self._open()
            with contextlib.suppress(ConnectionError):
                session.input.write(packed([verb, *arguments]))
                session.input.flush()
                if verb in self._one_way:
                    on_failure.pop_all()
                    return None
            for reply in unpacker(session.output):
                on_failure.pop_all()
                return reply
            self.n_failures += 1
            raise session.failure()

    def _open(self) -> Session:
        session = self._session = self._start()
        session.begin(None)
        if READY not in iter(lambda: session.read_line(None), None):
            raise session.failure()
        return session

    def close(self) -> None:
        """End the process."""
        session, self._session = self._session, None
        if session is not None:
            session.close()


def serve(answer: Callable[..., Any], one_way: Container[str] = ()) -> None:
    """Be the other end of a `Channel`, on the standard input and output. `answer` gets each call."""
    output = sys.stdout.buffer
    output.write(f"{READY}\n".encode())
    output.flush()
    for verb, *arguments in unpacker(os.fdopen(0, "rb", buffering=0)):
        reply = answer(verb, *arguments)
        if verb not in one_way:
            output.write(packed(reply))
            output.flush()


class Offer(NamedTuple):
    """News about the user's machine. For the last three attributes, see `Index`.

    Attributes
    ----------
    versions : dict
        The versions of new, changed, deleted and wanted entries.
    listed : list of str
        The directories of which all entries are among those.
    wanted : dict
        The files that the host should have, each with its content name if the depot has asked for that.
    """

    versions: dict[str, str]
    listed: list[str]
    wanted: dict[str, str | None]
    withheld: dict[str, str]
    above: dict[str, list[int]]
    packages: dict[str, str]


class Demand(NamedTuple):
    """The reply to an `Offer`.

    Attributes
    ----------
    starts : dict
        The files to upload, each with the number of bytes that an earlier attempt has left.
    unsure : list of str
        The files to offer again with their content names.
    problems, remarks : dict
        A sentence for each file that the kernel cannot use, or about which the user should know. It has
        ``{}`` in place of the name.
    """

    starts: dict[str, int]
    unsure: list[str]
    problems: dict[str, str]
    remarks: dict[str, str]


class Change(NamedTuple):
    """The new state of an entry on the host, with the `Pair.local` and `Pair.kind` from before."""

    name: str
    far: str
    local: str
    kind: str | None
