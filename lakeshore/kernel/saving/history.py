"""Choose the earlier saves that a kernel keeps: for an undo, or because one was not restored whole."""

from __future__ import annotations

import contextlib
import math
import os
import shutil
import sys
import sysconfig
import time
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore import settings
from lakeshore.base.text import timestamp
from lakeshore.kernel.options import KEPT_PREFIX, KernelFolder
from lakeshore.kernel.saving.head import CHECKPOINT, Head, heads
from lakeshore.kernel.saving.index import Damaged, Moment, content_of, index_of
from lakeshore.kernel.saving.pythons import newest_python
from lakeshore.planes.blobs import free_bytes
from lakeshore.wire.content import size_of

RECOVERY_SAVES: Final = 2
"""The newest saves are kept whatever the budget, since one of them may turn out to be damaged."""
MOST_STATES: Final = 100
_SPARE_BYTES: Final = 1 << 30
_DISK_SHARE: Final = 0.25
"""The part of the free space beyond `_SPARE_BYTES` that a history may take."""
HARMLESS_BYTES: Final = 1 << 20
"""The save before the newest stays even if space is short, as long as it takes no more than this."""
_CROWDED_SECONDS: Final = 600.0
"""How long space counts as short after a write has failed. A quota cannot be measured."""


class State(NamedTuple):
    """A save with the names of all its content. It has no `moment` if it was made within a cell."""

    head: Head
    moment: Moment | None
    content: frozenset[str]
    size_bytes: int


def state_of(head: Head) -> State:
    """Describe a save, or raise `Damaged`."""
    index = index_of(head)
    content = frozenset(map(sys.intern, [head.index_name, *index.pieces]))
    return State(head, index.moment if head.save.line is None else None, content, index.size_bytes)


class History:
    """The saves in a directory.

    Attributes
    ----------
    size_bytes : int
        What the last choice takes beyond the saves for a recovery.
    second_bytes : int
        What the older of those saves takes beyond the newest.
    needed : Path or None
        The head of a save that is being restored.
    """

    def __init__(self, saves: Path) -> None:
        self._saves = saves
        self._known: dict[str, State] = {}
        self.size_bytes = 0
        self.second_bytes = 0
        self._newest_bytes = 0
        self._crowded_until = -math.inf
        self.needed: Path | None = None

    def states(self) -> list[State]:
        """Return the readable saves, the newest first. Of several after one cell, the last one counts."""
        found: dict[object, State] = {}
        for head in heads(self._saves):
            with contextlib.suppress(Damaged):
                state = self._known.get(head.index_name) or state_of(head)
                is_replaceable = state.moment is not None and head.path != self.needed
                found.setdefault(state.moment if is_replaceable else head.path, state._replace(head=head))
        self._known = {state.head.index_name: state for state in found.values()}
        return list(found.values())

    def note_failed_write(self) -> None:
        """Keep no older saves for a while, so that they do not make the next try fail too."""
        self._crowded_until = time.monotonic() + _CROWDED_SECONDS

    def _free_bytes(self) -> float:
        return -math.inf if time.monotonic() < self._crowded_until else free_bytes(self._saves)

    def is_short_of_space(self) -> bool:
        """Return whether writing all variables would nearly fill the disk, even without the history."""
        return self._free_bytes() + self.size_bytes < _SPARE_BYTES + self._newest_bytes

    def is_in_the_way(self) -> bool:
        """Return whether the last choice takes more than the disk can spare now."""
        return self.size_bytes > self.budget() or (
            self.second_bytes > HARMLESS_BYTES and self.is_short_of_space()
        )

    def room(self) -> float:
        """Return how many bytes of the disk the history may take now."""
        return max(0, _DISK_SHARE * (self._free_bytes() + self.size_bytes - _SPARE_BYTES))

    def budget(self) -> float:
        """Return that `room`, or the user's limit if it is lower."""
        with contextlib.suppress(ValueError):  # a mistyped size is no reason to delete anything
            return min(settings.history_bytes(), self.room())
        return self.room()

    def choose(self, budget: float, n_saves: int = RECOVERY_SAVES) -> list[State]:
        """Return the newest saves, and as many of the latest states before them as fit into a budget."""
        states = self.states()
        self._newest_bytes = sum(state.size_bytes for state in states[:1])
        self.second_bytes = sum(
            size_of(name) for each in states[1:n_saves] for name in each.content - states[0].content
        )
        if self.second_bytes > HARMLESS_BYTES and self.is_short_of_space():
            n_saves, budget, self.second_bytes = 1, 0, 0
        chosen = states[:n_saves] + [state for state in states if state.head.path == self.needed]
        content = {name for state in chosen for name in state.content}
        size_bytes = 0
        for state in states[n_saves:MOST_STATES]:
            more_bytes = sum(map(size_of, state.content - content))
            if state.moment is not None and size_bytes + more_bytes <= budget:
                chosen.append(state)
                content |= state.content
                size_bytes += more_bytes
        self.size_bytes = size_bytes
        return chosen


def forget(saves: Path) -> None:
    """Delete the history in a directory that no process writes to. The saves for a recovery stay."""
    with contextlib.suppress(OSError, Damaged):
        history = History(saves)
        kept = [*history.choose(-1), *map(state_of, heads(saves, CHECKPOINT))]
        for state in [each for each in history.states() if each not in kept]:
            state.head.path.unlink()
            for name in state.content.difference(*(each.content for each in kept)):
                (content_of(saves).path / name).unlink(missing_ok=True)


def keep_copy(saves: Path, saved_at: float) -> None:
    """Keep a copy of a directory of saves."""
    folder = KernelFolder(saves.parent)
    if int(saved_at) not in folder.kept_times():
        copy(saves, folder.kept(int(saved_at)))


def _times_of(folder: KernelFolder, python: str | None) -> list[int]:
    return [time for time in folder.kept_times() if newest_python(folder.kept(time)) == python]


def command(saved_at: float) -> str:
    """Return the command that loads a kept save."""
    return f"`%lakeshore kernel restore {KEPT_PREFIX}{int(saved_at)}`"


def commands(saves: Path) -> str:
    """Return a line with the command for each kept save of a kernel, unless it needs another Python."""
    folder = KernelFolder(saves.parent)
    times = sorted(_times_of(folder, sysconfig.get_python_version()) + _times_of(folder, None))
    return "".join(f"\n{command(time)} (saved at {timestamp(time)})" for time in times)


def copy(saves: Path, target: Path) -> None:
    """Copy a directory of saves. Their files never change, so both directories can share them."""
    draft = target.with_name("copying")
    shutil.rmtree(draft, ignore_errors=True)
    changing = shutil.ignore_patterns("cells", "crashes", "draft")
    shutil.copytree(saves, draft, ignore=changing, copy_function=link)
    draft.rename(target)


def link(source: str, target: str) -> None:
    """Give a file that never changes a second name."""
    try:
        os.link(source, target)
    except OSError:  # some network file systems have no hard links
        shutil.copy(source, target)
