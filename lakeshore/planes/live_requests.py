"""How the owner of a running job asks its worker for the present versions of the job's files.

The owner posts a request to a new topic, and then names that topic in a tag of the job. The worker's
heartbeat reads the tags anyway, so a job that nobody asks about costs no request. The worker uploads the
files under the job's claim, and answers in the topic. Any server that knows owners supports all of this.

Each frame is a JSON object with one key: `WANTED` in the first, and then `WORKING`, `ABANDONED` or `ANSWER`.
"""

from __future__ import annotations

import json
import posixpath
from fnmatch import fnmatchcase
from typing import Any, Final, NamedTuple, Self

from lakeshore.planes.contract import Plane
from lakeshore.planes.place import short_id

TAG_PREFIX: Final = "fetching:"
WANTED: Final = "wanted"
"""The paths or patterns, relative to the job's directory."""
WORKING: Final = "working"
"""The worker has seen the request. It repeats this every `WORKING_SECONDS`."""
ABANDONED: Final = "abandoned"
ANSWER: Final = "answer"
WORKING_SECONDS: Final = 5.0


class LiveFile(NamedTuple):
    """A version of a file that a worker has uploaded.

    Attributes
    ----------
    digest : str
        Its SHA-256.
    is_growing : bool
        Whether it is the beginning of a log to which the job is still writing.
    """

    name: str
    size_bytes: int
    modified_ns: int
    digest: str
    is_growing: bool

    @property
    def key(self) -> str:
        """Its key among the job's files. A job stores no hidden file, so this replaces none of those."""
        return f".lakeshore-live/{short_id(self.name)}"


class Answer(NamedTuple):
    """What a worker has found.

    Attributes
    ----------
    problems : dict
        Why a file or a pattern has yielded nothing, as a clause.
    own_folder : str or None
        The submitter's directory, if the job runs there.
    """

    files: list[LiveFile]
    problems: dict[str, str]
    own_folder: str | None = None

    @classmethod
    def from_data(cls, data: dict[str, Any]) -> Self:
        """Rebuild an answer from its fields, ignoring those of later versions."""
        files = [LiveFile(*fields[: len(LiveFile._fields)]) for fields in data["files"]]
        return cls(files, data["problems"], data["own_folder"])


def topic_of(tag: str) -> str:
    """Return the topic of the request that a tag announces."""
    return f"lakeshore:{tag}"


def post(plane: Plane, tag: str, kind: str, value: object = True) -> None:
    """Add a frame to the topic of a request."""
    plane.journal_append(topic_of(tag), None, json.dumps({kind: value}).encode())


def matches(name: str, pattern: str) -> bool:
    """Return whether a file is the one that a pattern names, is in that directory, or fits its wildcards."""
    pattern = posixpath.normpath(pattern)
    return pattern in (name, ".") or name.startswith(f"{pattern}/") or fnmatchcase(name, pattern)
