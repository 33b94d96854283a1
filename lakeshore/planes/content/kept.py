"""Keep content in a store for as long as this process may still read it."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Collection, Mapping
from functools import partial
from typing import Final

from lakeshore.base.locks import Lock
from lakeshore.errors import DispatchError
from lakeshore.planes.content.store import KEPT_PREFIX, ContentStore, Use
from lakeshore.planes.deadline import call_within
from lakeshore.planes.workers import traceable_id
from lakeshore.wire.large import Source

RENEW_SECONDS: Final = 3600.0
_CLOSE_SECONDS: Final = 3.0


class KeptContent:
    """Protects stored content from pruning, even after the job that stored it is pruned.

    The use ends with `close`, or when a prune on this machine finds that the process has died. A prune on
    another machine cannot see that, and ends a use that was not renewed for `KEPT_SECONDS`. A thread
    renews it.
    """

    def __init__(self, store: ContentStore) -> None:
        self._store = store
        self._use = Use("upload", KEPT_PREFIX + traceable_id())
        self._lock = Lock()
        self._batches: list[set[str]] = []  # a control plane limits the total size that one request holds
        self._closed = threading.Event()
        self._renewer: threading.Thread | None = None

    def add(self, sources: Mapping[str, Source]) -> None:
        """Store new content, and keep it until `keep_only` omits it."""
        with self._lock:
            self._store.put(self._use, sources)
            self._batches.append(set(sources))
            self._start_renewing()

    def keep_only(self, names: Collection[str]) -> list[str]:
        """Keep these names, and release all others. Return the new names that the store does not have.

        If the names are the same as in the last call, the plane is not contacted.

        Raises
        ------
        DispatchError
            If the plane is unavailable. The next call makes up for this one.
        """
        wanted = set(names)
        missing: list[str] = []
        with self._lock:
            kept = set[str]().union(*self._batches)
            if added := wanted - kept:
                missing = list(self._store.hold(self._use, added))
                self._batches.append(added)
                self._start_renewing()
            if kept - wanted:
                self._store.release(self._use, wanted)
                self._batches = [batch & wanted for batch in self._batches if batch & wanted]
        return missing

    def close(self) -> None:
        """Release everything. If the plane is unavailable, the use expires instead."""
        self._closed.set()
        if self._batches:
            self._batches = []
            with contextlib.suppress(DispatchError):
                call_within(_CLOSE_SECONDS, partial(self._store.release, self._use))

    def _start_renewing(self) -> None:
        if self._renewer is None:
            self._renewer = threading.Thread(target=self._renew, name="lakeshore-kept", daemon=True)
            self._renewer.start()

    def _renew(self) -> None:
        while not self._closed.wait(RENEW_SECONDS):
            with self._lock, contextlib.suppress(DispatchError):  # the next renewal is early enough
                for batch in self._batches:
                    self._store.hold(self._use, batch)
