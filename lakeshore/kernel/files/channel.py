"""`Channel`: the relay's connection to a process on the host, such as its depot."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Container
from typing import Any

from lakeshore.base.locks import Lock
from lakeshore.kernel.files.records import READY
from lakeshore.kernel.packets import packed, unpacker
from lakeshore.planes.ssh.command import Session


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
