"""`Receiver`: apply a kernel's changes of files to the notebook's directory, and keep local work."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from lakeshore.base.text import size
from lakeshore.kernel.files.channel import Channel
from lakeshore.kernel.files.records import UNSEEN, Change
from lakeshore.kernel.files.sender import Progress, Sender, sentences
from lakeshore.shipping.chunks import Chunk, Download, Drafts, Target, size_in, time_in, version_of
from lakeshore.shipping.conflicts import LocalUpdate, Outcome, back_up
from lakeshore.shipping.kernel_copies import FOLDER, Pair
from lakeshore.shipping.kernel_guard import is_within
from lakeshore.shipping.removed import bytes_in
from lakeshore.shipping.returned import (
    ABSENT,
    SMALL_BYTES,
    SMALL_TOTAL_BYTES,
    Local,
    noting_problem,
)
from lakeshore.shipping.written_files import is_returnable

_FETCH: Final = "run `%lakeshore kernel fetch` with the path."
_LARGE: Final = "the host keeps large files, including {names}. To download one, " + _FETCH
_REMARKS: Final[dict[Outcome, str]] = {
    "large": _LARGE,
    "outgrown": _LARGE + " Your outdated copy was moved to {update.outputs}.",
    "renamed": "your earlier version of {names} was kept, with .changed- in front of its name.",
    "kept": "the kernel wrote {names}, but your version differs and was kept. To replace it, " + _FETCH,
    "outside": (
        "the kernel wrote {names} on the host, outside the notebook's directory. To download a file, "
        + _FETCH
    ),
    "moved": "the host no longer has {names}. Your copy is in {update.removed}.",
    "output moved": "the host no longer has {names}. Your copy is in {update.outputs} for a while.",
    "not removed": "{names} was removed on the host. Your version differs, so it was kept.",
}


class Receiver:
    """Downloads the files of one kernel. Its methods block, and only one may run at a time.

    Attributes
    ----------
    taken : dict
        The sizes of the files that count toward the limit for the present cell.
    """

    def __init__(self, channel: Channel, sender: Sender, id: str, say: Callable[[str], None]) -> None:
        self.taken: dict[str, int] = {}
        self._channel = channel
        self._sender = sender
        self._folder = sender.tree.folder
        self._drafts = Drafts(id)
        self._update = LocalUpdate(self._folder, id)
        self._say = say
        self._seen: set[Change] = set()
        self._problems: dict[str, str] = {}
        self._told: set[tuple[str, str]] = set()

    def collect(self, *, is_busy: bool) -> bool:
        """Apply the host's changes, and return whether there were any.

        While the kernel `is_busy`, a change must last for two calls, since a file may be half written.
        """
        self._sender.prepare()
        found = {each for each in map(Change._make, self._channel.call("changes")) if self._is_valid(each)}
        changes = found & self._seen if is_busy else found
        self._seen = found
        if not changes:
            return False
        small = []
        room_bytes = SMALL_TOTAL_BYTES - sum(self.taken.values())
        with self._agreeing() as outcomes:
            for change in sorted((each for each in changes if not each.far), reverse=True):
                with noting_problem(self._problems, change.name):
                    outcomes[change.name] = None
                    self._update.remove(change.name, self._local(change), is_output=change.kind == "returned")
            for change in sorted((each for each in changes if each.far), key=_nearest_first):
                with noting_problem(self._problems, change.name):
                    earlier_bytes = self.taken.get(change.name, 0)
                    pair = self._settle(change, min(SMALL_BYTES, room_bytes + earlier_bytes))
                    if pair is None:
                        small.append(change)
                        self.taken[change.name] = size_in(change.far)
                        room_bytes -= size_in(change.far) - earlier_bytes
                    else:
                        outcomes[change.name] = pair
        self._download(small, lambda text: None, is_asked=False)
        return True

    def fetch(self, patterns: list[str], progress: Progress) -> list[str]:
        """Download files and directories of any size, and return the names of the files."""
        changes = set()
        for pattern in map(self._sender.tree.name_of, patterns):
            found = filter(self._is_valid, map(Change._make, self._channel.call("find", pattern)))
            matches = {each for each in found if _matches(each.name, pattern)}
            if not matches:
                raise ValueError(f"the host has no file at {pattern}, relative to the notebook's directory.")
            changes |= matches
        new = [each for each in sorted(changes) if not self._has(each)]
        self._told.clear()
        failed = {each.name for each in new} - self._download(new, progress, is_asked=True)
        if failed:
            raise OSError(
                *sentences(dict.fromkeys(failed, "{} is still being written, or cannot be copied."))
            )
        return sorted(each.name for each in changes)

    def _is_valid(self, change: Change) -> bool:
        return is_returnable(change.name) and change.name != self._sender.notebook

    def _has(self, change: Change) -> bool:
        return version_of(self._folder / change.name).startswith(f"{change.far} ")

    def _compare(self, change: Change) -> Local:
        """Compare a local path with the version that the kernel has changed."""
        version = version_of(self._folder / change.name)
        if version == ABSENT:
            return "replaceable"
        if version != change.local or change.kind == "differs":
            return "own"
        return "unsent" if change.kind in ("listed", "in use") else "replaceable"

    def _local(self, change: Change) -> Local:
        """Classify the local path of a change that the user has not asked for."""
        is_shared = change.kind in ("sent", "returned", "user's") and self._sender.tree.versions.get(
            change.name
        )
        return "outside" if change.name.startswith("../") and not is_shared else self._compare(change)

    @contextlib.contextmanager
    def _agreeing(self) -> Iterator[dict[str, Pair | None]]:
        """Keep the sender from taking the block's changes for the user's edits."""
        outcomes: dict[str, Pair | None] = {}
        with self._sender.lock:
            had_outputs = self._update.outputs.exists()
            yield outcomes
            if had_outputs:  # a trainer keeps removing its old checkpoints
                self._update.names["output moved"].clear()
            self._tell()
            if outcomes:
                self._channel.call("agree", outcomes)
            tree = self._sender.tree
            for name, pair in outcomes.items():
                # A new directory is listed, so that the kernel never has to ask about its own files.
                if (pair is None or pair.local) and tree.mark(name) == FOLDER and name not in tree.listed:
                    tree.list(name)

    def _tell(self) -> None:
        """Say what has become of the files, but nothing twice."""
        update = self._update
        remarks: dict[str, str] = {}
        for outcome, text in _REMARKS.items():
            remarks |= dict.fromkeys(update.names[outcome], text.format(names="{}", update=update))
        for name, why in self._problems.items():
            remarks[name] = f"could not update {{}} on your machine: {why}."
        for text in sentences(dict(remarks.items() - self._told)):
            self._say(text)
        self._told.update(remarks.items())
        if update.names["moved"]:
            top = update.removed.parent
            self._say(f"{top} now holds {size(bytes_in(top))}. Delete what you no longer need.")
        update.names.clear()
        self._problems.clear()

    def _settle(self, change: Change, most_bytes: int) -> Pair | None:
        """Return the outcome of a change, or None if the file should be downloaded."""
        path = self._folder / change.name
        local = self._local(change)
        if change.far == FOLDER:
            if local != "outside":
                path.mkdir(parents=True, exist_ok=True)
            return Pair(version_of(path), FOLDER, "returned")
        if self._has(change):
            return Pair(version_of(path), change.far, "returned")
        if not self._update.accepts(change.name, local):
            if local == "own" and version_of(path) != change.local:
                # The next offer decides which version the kernel uses.
                is_newer = time_in(change.far) > time_in(version_of(path))
                return Pair(change.local, UNSEEN if is_newer else change.far, "differs")
        elif size_in(change.far) <= most_bytes:
            return None
        elif change.kind == "returned" and size_in(change.local) <= SMALL_BYTES and path.exists():
            self._update.move_away(change.name, "outgrown")  # it may be the first part of the same file
        else:
            self._update.names["large"].append(change.name)
        return Pair(version_of(path), change.far, "differs")

    def _download(self, changes: list[Change], progress: Progress, *, is_asked: bool) -> set[str]:
        by_name = {each.name: each for each in changes}
        targets = {each.name: Target(self._place_of(each.name), each.far) for each in changes}

        def place(name: str, draft: Path) -> None:
            path, version = targets[name]
            local = self._compare(by_name[name])  # the user may have saved the file meanwhile
            if is_asked or self._update.accepts(name, local):
                if back_up(path, local):
                    self._update.names["renamed"].append(name)
                draft.replace(path)
                outcomes[name] = Pair(version_of(path), version, "returned")

        arrived: set[str] = set()
        download = Download(self._drafts, targets, place, self._problems)
        for parts in download.requests():
            progress(f"fetching {parts[0][0]}, {size(download.left_bytes)} to go.")
            chunks = self._channel.call("read", parts)
            with self._agreeing() as outcomes:
                download.store(map(Chunk._make, chunks))
            arrived.update(outcomes)
        return arrived

    def _place_of(self, name: str) -> Path:
        path = self._folder / name
        return path.resolve() if path.is_symlink() and self._sender.tree.versions.get(name) else path


def _nearest_first(change: Change) -> tuple[int, int]:
    return change.name.count("/"), size_in(change.far)


def _matches(name: str, pattern: str) -> bool:
    """Return whether the user has asked for a file, or it is in the notebook's directory anyway."""
    return not name.startswith("../") or is_within(name, pattern) or Path(name).match(pattern)
