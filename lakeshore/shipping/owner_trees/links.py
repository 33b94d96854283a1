"""Protect the large files that a job shares with other jobs through hard links.

Python's writes are seen in advance, so the job gets a copy first. Those of programs and C libraries are not.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Container, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from lakeshore import settings
from lakeshore.shipping.own_folders.writes import Writes
from lakeshore.shipping.owner_trees.tree import OwnerTree
from lakeshore.shipping.returned import state_of
from lakeshore.tracking import accesses, inotify

_COPIED_BYTES: Final = 1024 * 1024 * 1024
_PER_FILE_BYTES: Final = 1024 * 1024
"""The total size of the copies that a job gets in case it writes them unseen, and what each adds to it."""
_NAMED_BYTES: Final = 32 * 1024 * 1024
"""A larger file is not copied merely because a cell names it."""
_MOST_FOLDERS: Final = 2000
_WRITTEN: Final = inotify.CHANGES & ~inotify.MODIFY
"""Each write raises ``MODIFY``, which would overflow the queue."""


class OwnerWrites(Writes):
    """The listeners for one attempt. `sent` has the job's inputs, which are copied only for a known write.

    Attributes
    ----------
    has_programs : bool
        Whether the job has started a program.
    """

    def __init__(self, tree: OwnerTree, failure: Path, top: str, sent: Container[str]) -> None:
        super().__init__(tree, failure)
        self.has_programs = False
        self._room_bytes = _COPIED_BYTES
        linked = (name for name, entry in tree.entries.items() if entry.kind == "link")
        self._outputs = {name for name in linked if name not in sent and name.startswith(f"{top}/")}

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle an audit event. This is the listener for `accesses.watching_events`."""
        super().on_event(event, arguments)
        # Libraries start programs to examine the machine while they are imported.
        if event in accesses.COMMANDS and not self.has_programs and not accesses.is_importing():
            self.has_programs = True
            with accesses.unobserved():
                self._copy_outputs(self._outputs)

    def expect(self, texts: Iterable[str]) -> None:
        """Prepare for a command, or for a cell with these strings."""
        texts = [self._tree.move.to_host(text) for text in texts]
        room_bytes = self._room_bytes
        self._room_bytes = 0  # a named input may be a data set
        super().expect(texts)
        self._room_bytes = room_bytes
        named = self._outputs.intersection(map(self._tree.name_of, accesses.named_in(texts)))
        self._copy_outputs(name for name in named if self._tree.entries[name].size_bytes <= _NAMED_BYTES)

    def _copy_outputs(self, names: Iterable[str]) -> None:
        """Copy files that earlier jobs have left. The latest ones are the most likely to be written again."""
        entries = self._tree.entries
        for name in sorted(names, key=lambda name: -entries[name].modified_ns):
            cost_bytes = entries[name].size_bytes + _PER_FILE_BYTES
            if cost_bytes <= self._room_bytes and self._tree.is_linked(name):
                self._room_bytes -= cost_bytes
                self._detach(f"{self._tree.job.own}/{name}")

    def _remove(self, path: str, *, is_tree: bool) -> None:
        entry = self._tree.entries.get(self._tree.name_of(path) or "")
        if is_tree and entry is not None and entry.kind == "large" and state_of(path) == entry.source:
            Path(path).unlink()
            Path(path).mkdir()  # for the call, which refuses a link
        super()._remove(path, is_tree=is_tree)


@contextlib.contextmanager
def noting_opened(tree: OwnerTree) -> Iterator[None]:
    """Find `tree.opened` for the block. A directory only gets the events for its own link to a file."""
    pid = os.getpid()
    folders = {name.rpartition("/")[0] for name, entry in tree.entries.items() if entry.kind == "link"}
    source = inotify.of_process() if 0 < len(folders) <= _MOST_FOLDERS and settings.uses_inotify() else None
    if source is None:
        yield
        return
    paths = filter(os.path.isdir, (f"{tree.job.own}/{folder}" for folder in folders))
    is_complete = all(source.watch(path, _WRITTEN) for path in paths)
    try:
        yield
    finally:
        if os.getpid() == pid:
            events: list[inotify.Event] = []
            while batch := list(source.events()):
                events += batch
            source.clear()
            if is_complete and not any(event.mask & inotify.OVERFLOW for event in events):
                tree.opened = {tree.name_of(event.path) or "" for event in events}
