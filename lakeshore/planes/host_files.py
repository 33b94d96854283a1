"""The routes through which a client reads and checks the files on an agent's host, and their client.

Each of them is safe to repeat. Paths are bytes, as they need not be valid Unicode.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, cast

from lakeshore.planes.contract import Plane
from lakeshore.planes.protocol import Route

READ: Final = Route("POST", "/v1/agent/files/read", extension=True)
CHANGED: Final = Route("POST", "/v1/agent/files/changed", extension=True)
OWN: Final = Route("POST", "/v1/agent/files/own", extension=True)
FREE: Final = Route("POST", "/v1/agent/files/free", extension=True)
BATCH_BYTES: Final = 8 * 1024 * 1024
"""The most data that one request may read."""
_SEARCH_SECONDS: Final = 300.0
"""The time that an agent gets to list or hash a data set."""


class Range(NamedTuple):
    """The bytes to read of a file. The id of a job before the absolute `path` selects that job's version."""

    path: str
    start: int
    n_bytes: int


class Piece(NamedTuple):
    """Some bytes of a file, and the state of that file just after they were read."""

    data: bytes
    size_bytes: int
    modified_ns: int
    is_program: bool


@dataclass(slots=True)
class OwnFiles:
    """How the directory of a sweep compares with the files that one of its jobs has kept for itself.

    Attributes
    ----------
    names : list of str
        The paths that the job has changed.
    present : dict
        The size and time of those files of which the directory has a job's version.
    unloaded : list of str
        The files of which it lacks this job's version.
    missing, edited : list of str
        The files that somebody else has since removed or changed.
    loaded, removed, kept, problems
        The files that a load has replaced, has removed, has left because of an edit, and has failed to load.
    is_gone : bool
        Whether the job's files have been deleted.
    """

    names: list[str] = field(default_factory=list)
    present: dict[str, list[int]] = field(default_factory=dict)
    unloaded: list[str] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    edited: list[str] = field(default_factory=list)
    loaded: list[str] = field(default_factory=list)
    removed: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)
    problems: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    is_gone: bool = False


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

    def own(self, id: str, *, load: bool) -> OwnFiles:
        """Compare the directory of a sweep with a job's own files. With `load`, it gets them first."""
        return OwnFiles(**json.loads(self._search(OWN, {"id": id, "load": load})["files"]))

    def free(self) -> None:
        """Delete the versions of files that deleted jobs have kept."""
        self._search(FREE, {})

    def _search(self, route: Route, body: dict[str, Any]) -> Any:
        return self._client.with_timeout(_SEARCH_SECONDS).request("files", route, body).body
