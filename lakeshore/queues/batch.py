"""`Batch`: the state that the jobs of one submit share, and the upload of their large data."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping, Set
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from lakeshore import settings
from lakeshore.base.text import size
from lakeshore.base.warning import warn_user
from lakeshore.errors import CaptureTooLarge, ContentError, DispatchError, PackError, PlaneUnavailable
from lakeshore.operations.full_ids import full_id
from lakeshore.planes.base import capabilities, stores_content
from lakeshore.planes.content.folder import ContentFolder
from lakeshore.planes.content.store import Use
from lakeshore.planes.contract import Plane, Submission, check_submission
from lakeshore.planes.hosted import host_of
from lakeshore.planes.requirements import Requirements
from lakeshore.planes.workers import traceable_id
from lakeshore.queues.differences import EnvironmentWarning, new_differences
from lakeshore.wire.content import Label, Part, Split, size_of

T = TypeVar("T")

_NAMED = 3
"""How many of the largest parts an error message lists."""
_RECENT_SECONDS = 10.0
"""How long after an upload a host is expected to still have the content."""

_uploaded_at: WeakKeyDictionary[Plane, dict[str, float]] = WeakKeyDictionary()
"""For each host, the monotonic time at which single submits have stored each content."""


class Batch:
    """Protects the content of jobs from pruning while they are packed and committed in its ``with`` block.

    After an error or Ctrl-C inside the block, content that no job uses is deleted. A host keeps an
    interrupted upload until a prune, so that the next submit continues it.

    Parameters
    ----------
    shared : dict, optional
        A cache, so that calls of the same function serialize it only once.
    max_size : int, optional
        The maximum size of each job in bytes, from ``--max-size``.
    is_single : bool
        Whether the batch is one job that is submitted through `commit`. A loop of such submits to a host
        sends the same files each time, so content that was just stored is not offered again.
    """

    __slots__ = (
        "_full_ids",
        "_held",
        "_limit",
        "_max_size",
        "_needed",
        "_skipped",
        "_use",
        "plane",
        "shared",
        "split",
    )

    def __init__(
        self,
        plane: Plane,
        shared: dict[Any, Any] | None = None,
        *,
        max_size: int | None = None,
        is_single: bool = False,
    ) -> None:
        self.plane = plane
        self.shared = shared
        self.split = Split(partial(stores_content, plane), partial(_folder_of, plane))
        self._limit = settings.payload_limit()
        self._max_size = max_size
        self._skipped: dict[str, Part] | None = {} if is_single else None
        self._use: Use | None = None
        self._held: set[str] = set()
        self._needed: dict[Requirements, None] = {}
        self._full_ids: dict[str, str] = {}

    def __enter__(self) -> Batch:
        host_of(self.plane).prepare()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        is_interrupted = kind is not None and issubclass(kind, (KeyboardInterrupt, PlaneUnavailable))
        if is_interrupted and host_of(self.plane).placement() is not None:
            return
        store = None if self._use is None else capabilities(self.plane).content_store
        if store is not None and self._use is not None:
            # After an error, a prune releases it. Until then, a new submit resumes the upload.
            with contextlib.suppress(DispatchError):
                store.release(self._use)

    def full_id(self, id: str) -> str:
        """Return the full id of a job that this batch refers to. Each short id is looked up only once."""
        if id not in self._full_ids:
            self._full_ids[id] = full_id(self.plane, id)
        return self._full_ids[id]

    def note(self, fn: dict[str, Any]) -> None:
        """Record what a job that was just packed uses, given its envelope's `fn`."""
        if "runtime" in fn or "uses" in fn:
            self._needed[Requirements.of(fn)] = None

    def compare(self, queue: str) -> None:
        """Warn if no worker of the queue has everything that the jobs use."""
        if self._needed:
            for text in new_differences(self.plane, queue, self._needed):
                warn_user(text, EnvironmentWarning)

    def store(self, item: Submission) -> None:
        """Check the size of a job that was just packed, and store its content."""
        self.check_size(len(item.envelope))
        if not self.split.parts:
            return
        check_submission(replace(item, parent=item.parent or None))  # a schedule's parent is ""
        parts = self.split.take()
        is_repeated = all(
            type(part.origin) is Label for part in parts.values()
        )  # such as a project's sources
        if self._skipped is None or not (is_repeated or host_of(self.plane).placement() is not None):
            self._upload(parts)
            return
        since = time.monotonic() - _RECENT_SECONDS
        recent = {name: at for name, at in _uploaded_at.get(self.plane, {}).items() if at > since}
        if recent.keys() >= parts.keys():
            self._skipped = parts
            return
        self._upload(parts)
        _uploaded_at[self.plane] = recent | dict.fromkeys(parts, time.monotonic())

    def skip(self, stored: Set[str]) -> None:
        """Do not offer the content just packed if all of it is known to be `stored`. Submit with `commit`."""
        if self.split.parts.keys() <= stored:
            self._skipped = self.split.take()

    def commit(self, submit: Callable[[], T]) -> T:
        """Call `submit`. If the plane lacks content that was skipped, upload it and call `submit` again."""
        try:
            return submit()
        except ContentError:  # nothing was submitted
            if not self._skipped:
                raise
        self._upload(self._skipped)
        return submit()

    def _upload(self, parts: Mapping[str, Part]) -> None:
        store = capabilities(self.plane).content_store
        sources = {name: part.source for name, part in parts.items() if name not in self._held}
        if sources and store is not None:
            self._use = self._use or Use("upload", traceable_id())
            values = {name: each for name, each in sources.items() if type(parts[name].origin) is not Label}
            with store.caching(values):  # files for a host are on this machine already
                store.put(self._use, sources, lambda name: self._label(parts[name].origin))
            self._held.update(sources)

    def _label(self, origin: object) -> str:
        return origin if type(origin) is Label else self.split.label(origin)

    def check_size(self, n_bytes: int) -> None:
        """Raise an error if an envelope of this size, plus the content just packed, exceeds a limit."""
        total = n_bytes + self.split.size if self.split.parts else n_bytes
        if self._limit is not None and total > self._limit:
            raise PackError(
                f"submit: the job is {total:,} bytes, which exceeds the limit of {self._limit:,} bytes "
                f"(LAKESHORE_MAX_PAYLOAD).{self._largest()} Raise the limit, or write the data to a file "
                "and pass the file's path. If you are submitting from inside another job, write the data to "
                "the path that run.write('NAME') returns, and pass 'NAME' instead of the path."
            )
        if n_bytes > settings.MAX_BYTES:
            raise PackError(
                f"submit: the job is {n_bytes:,} bytes, which exceeds the limit of {settings.MAX_BYTES:,} "
                "bytes. Write the data to a file and pass the file's path."
            )
        if self._max_size is not None and total > self._max_size:
            error = CaptureTooLarge(
                f"the job is {size(total)}, over the limit of {size(self._max_size)}.{self._largest()} "
                "Load the data inside the job, from a file that the worker can read."
            )
            error.size_bytes = total
            raise error

    def _largest(self) -> str:
        parts = self.split.parts
        names = sorted(self.split.of_values(), key=size_of, reverse=True)[:_NAMED]
        named = ", ".join(f"{self.split.label(parts[name].origin)} ({size(size_of(name))})" for name in names)
        return f" The largest values: {named}." if named else ""


def _folder_of(plane: Plane) -> ContentFolder:
    store = capabilities(plane).content_store
    assert store is not None  # a split only asks once it has a large part
    return store.folder
