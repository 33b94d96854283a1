"""Compare the rows of a local file with those of the version that a job has stored.

Two versions of a table can each have rows that the other lacks: the user has edited it while a job appended,
or jobs have appended on different machines. Neither the times nor the order of the jobs shows that.
"""

from __future__ import annotations

import tempfile
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from lakeshore.errors import UnknownInvocation
from lakeshore.keys import KeyNotFound
from lakeshore.operations.stored import StoredFacts, Written, key_of
from lakeshore.planes.contract import Plane
from lakeshore.shipping.packs import unpack
from lakeshore.shipping.returned import SMALL_BYTES


class Coverage(NamedTuple):
    """Whether each version is known to have all rows of the other."""

    job_has_all: bool
    local_has_all: bool


def coverage(plane: Plane, id: str, file: Written, local: Path) -> Coverage | None:
    """Download a job's version for a comparison. Return None if the local file is absent, or one is large."""
    from lakeshore.queues.fetching import fetch  # few files are compared

    if file.content is None or not local.is_file():
        return None
    if max(file.size_bytes, local.stat().st_size) > SMALL_BYTES:
        return None
    with tempfile.TemporaryDirectory() as folder:
        try:
            theirs = dict(unpack(StoredFacts.of(plane, id), [file.name])).get(file.name)
            if theirs is None:
                theirs = fetch(plane, id, key_of(file.name), f"{folder}/rows", is_listed=True).read_bytes()
        except (KeyNotFound, UnknownInvocation):
            return Coverage(job_has_all=False, local_has_all=False)
    ours = local.read_bytes()
    return Coverage(job_has_all=has_rows(theirs, ours), local_has_all=has_rows(ours, theirs))


def has_rows(whole: bytes, part: bytes) -> bool:
    """Return whether one version has each row of another, at least as often."""
    if whole.startswith(part):
        return True
    *rows, unfinished = part.split(b"\n")  # the copy of a running job's file may end within a row
    return Counter(rows) <= Counter(whole.split(b"\n")) and unfinished in whole
