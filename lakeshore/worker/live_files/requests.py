"""Notice the requests for a running job's files among its tags."""

from __future__ import annotations

import threading
from collections.abc import Iterable

from lakeshore.planes.contract import Claimed, Plane
from lakeshore.planes.live_requests import TAG_PREFIX


class FileRequests:
    """The requests to one attempt. Each is answered once, in a thread, since a heartbeat must not wait."""

    def __init__(self, claimed: Claimed) -> None:
        self._claimed = claimed
        self._seen: frozenset[str] = frozenset()

    def notice(self, plane: Plane, tags: Iterable[str]) -> None:
        """Begin to answer the new requests."""
        if self._claimed.owner is None:
            return
        present = frozenset(tag for tag in tags if tag.startswith(TAG_PREFIX))
        new = present - self._seen
        self._seen = present
        for tag in new:
            threading.Thread(
                target=self._answer, args=(plane, tag), name="lakeshore-fetch", daemon=True
            ).start()

    def _answer(self, plane: Plane, tag: str) -> None:
        from lakeshore.worker.live_files.answering import answer  # few jobs are ever asked

        answer(plane, self._claimed, tag)
