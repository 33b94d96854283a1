"""The routes through which a client reads and checks the files on an agent's host, and their client.

None of them changes anything, so each is safe to repeat. Paths are bytes, as they need not be valid Unicode.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple, cast

from lakeshore.planes.contract import Plane
from lakeshore.planes.protocol import Route

READ: Final = Route("POST", "/v1/agent/files/read", extension=True, later=True)
CHANGED: Final = Route("POST", "/v1/agent/files/changed", extension=True, later=True)
CHECK: Final = Route("POST", "/v1/agent/files/check", extension=True, later=True)
BATCH_BYTES: Final = 8 * 1024 * 1024
"""The most data that one request may read."""
MISSING: Final = "missing"
"""The finding for a path that a job used, and that the host does not have."""
_SEARCH_SECONDS: Final = 300.0
"""The time that an agent gets to list or hash a data set."""


class Range(NamedTuple):
    """The bytes to read of a file."""

    path: str
    start: int
    n_bytes: int


class Piece(NamedTuple):
    """Some bytes of a file, and the state of that file just after they were read."""

    data: bytes
    size_bytes: int
    modified_ns: int
    is_program: bool


class AgentFiles:
    """The files on the host of an agent's plane. An agent that is too old raises `NotSupported`."""

    def __init__(self, plane: Plane) -> None:
        self._client = cast(Any, plane)._client

    def read(self, ranges: Sequence[Range]) -> list[Piece | None]:
        """Return a piece for each range, or None if its path is not a readable file."""
        wanted = [each._asdict() | {"path": os.fsencode(each.path)} for each in ranges]
        pieces = self._client.request("fetch", READ, {"ranges": wanted}).body["pieces"]
        return [None if fields is None else Piece(*fields) for fields in pieces]

    def changed(self, folder: str, since: float) -> list[list[Any]]:
        """Return the fields of a `Written` for each file that was modified since a time on the host."""
        files: list[list[Any]] = self._search(CHANGED, {"folder": os.fsencode(folder), "since": since})[
            "files"
        ]
        return files

    def check(self, id: str, copies: Iterable[str]) -> dict[str, str]:
        """Return the finding for each path that is no longer as a job used it.

        Parameters
        ----------
        copies : iterable of str
            The names of the files that a new job would find in its directory because they are sent. The
            name of a directory ends with a slash.
        """
        findings = self._search(CHECK, {"id": id, "copies": list(copies)})["findings"]
        return {os.fsdecode(path): finding for path, finding in findings}

    def _search(self, route: Route, body: dict[str, Any]) -> Any:
        return self._client.with_timeout(_SEARCH_SECONDS).request("files", route, body).body
