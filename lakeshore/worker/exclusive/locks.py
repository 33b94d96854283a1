"""Locks that all users of a Linux machine share.

Each is an abstract socket, whose name exists until its last descriptor is closed. Unlike a file, it has no
permissions, no cleaner can delete it, and a service with a private /tmp sees it too. A container sees it only
if it uses the host's network. See unix(7) and network_namespaces(7).

Workers of different releases share the locks, so the names must not change.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterable
from typing import Literal

from lakeshore.base.locks import Lock

Kind = Literal["turn", "wanted", "job", "memory", "claim"]


class Locks:
    """The locks of one kind that an owner holds, by id. No method waits."""

    def __init__(self, kind: Kind) -> None:
        self._kind = kind
        self._held: dict[str, socket.socket] = {}
        self._changing = Lock()  # or else another thread could mistake this owner for another

    @property
    def ids(self) -> list[str]:
        """The ids of the held locks."""
        return list(self._held)

    @property
    def descriptors(self) -> list[int]:
        """The descriptors of the held locks. A process that inherits them holds the locks too."""
        return [held.fileno() for held in self._held.values()]

    def take(self, id: str) -> bool:
        """Take a lock unless another owner has it, and return whether this owner holds it."""
        if id in self._held:
            return True
        held = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            with self._changing:
                held.bind(self._address(id))
                self._held[id] = held
        except OSError as exc:
            held.close()
            if exc.errno == errno.EADDRINUSE:
                return False
            raise
        return True

    def take_all(self, ids: Iterable[str]) -> bool:
        """Take all of these locks. If that fails, release every lock and return False."""
        if all(map(self.take, sorted(ids))):
            return True
        self.release()
        return False

    def is_taken(self, id: str) -> bool:
        """Return whether another owner has a lock, without taking it even for a moment."""
        with self._changing, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            return id not in self._held and probe.connect_ex(self._address(id)) != errno.ECONNREFUSED

    def release(self) -> None:
        """Release all locks."""
        with self._changing:
            while self._held:
                _, held = self._held.popitem()
                held.close()

    def _address(self, id: str) -> str:
        return f"\0lakeshore-gpu-{self._kind}-{id}"
