"""`Receiver`: apply a kernel's changes of files to the notebook's directory, and keep local work."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from lakeshore.base.text import size
from lakeshore.kernel.files.channel import Channel
from lakeshore.kernel.files.chunks import Drafts, batches
from lakeshore.kernel.files.records import UNSEEN, Change, Chunk, size_in, time_in, version_of
from lakeshore.kernel.files.sender import Progress, Sender, sentences
from lakeshore.shipping.kernel_copies import FOLDER, Pair
from lakeshore.shipping.kernel_guard import is_within
from lakeshore.shipping.removed import RECENT_SECONDS, bytes_in, prune_outputs, removed_folder, set_aside
from lakeshore.shipping.returned import ABSENT, SMALL_BYTES, SMALL_TOTAL_BYTES, free_name
from lakeshore.shipping.written_files import is_returnable

_FETCH: Final = "run `%lakeshore kernel fetch` with the path."
_LARGE: Final = f"the host keeps large files, including {{}}. To download one, {_FETCH}"
_OUTSIDE: Final = (
    f"the kernel wrote {{}} on the host, outside the notebook's directory. To download a file, {_FETCH}"
)
_EDITED: Final = f"the kernel wrote {{}}, but your version differs and was kept. To replace it, {_FETCH}"
_SET_ASIDE: Final = "your earlier version of {} was kept, with .changed- in front of its name."
_NOT_REMOVED: Final = "{} was removed on the host. Your version differs, so it was kept."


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
        self._removed = removed_folder(id, of_outputs=False)
        self._outputs = removed_folder(id, of_outputs=True)
        self._filled: set[Path] = set()
        self._say = say
        self._seen: set[Change] = set()
        self._remarks: dict[str, str] = {}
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
        self._filled.clear()
        room_bytes = SMALL_TOTAL_BYTES - sum(self.taken.values())
        with self._agreeing() as outcomes:
            for change in sorted((each for each in changes if not each.far), reverse=True):
                with self._handling(change.name):
                    outcomes[change.name] = None
                    self._remove(change)
            for change in sorted((each for each in changes if each.far), key=_nearest_first):
                with self._handling(change.name):
                    earlier_bytes = self.taken.get(change.name, 0)
                    pair = self._settle(change, min(SMALL_BYTES, room_bytes + earlier_bytes))
                    if pair is None:
                        small.append(change)
                        self.taken[change.name] = size_in(change.far)
                        room_bytes -= size_in(change.far) - earlier_bytes
                    else:
                        outcomes[change.name] = pair
        if self._removed in self._filled:
            top = self._removed.parent
            self._say(f"{top} now holds {size(bytes_in(top))}. Delete what you no longer need.")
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

    def _is_replaceable(self, change: Change) -> bool:
        """Return whether a local path has nothing, or the version that the kernel has changed."""
        local = version_of(self._folder / change.name)
        return local == ABSENT or (local == change.local and change.kind != "differs")

    def _is_within_reach(self, change: Change) -> bool:
        is_shared = change.kind in ("sent", "returned", "user's") and self._sender.tree.versions.get(
            change.name
        )
        return bool(is_shared) or not change.name.startswith("../")

    @contextlib.contextmanager
    def _agreeing(self) -> Iterator[dict[str, Pair | None]]:
        """Keep the sender from taking the block's changes for the user's edits."""
        outcomes: dict[str, Pair | None] = {}
        with self._sender.lock:
            yield outcomes
            remarks = set(self._remarks.items()) - self._told
            self._told |= remarks
            self._remarks.clear()
            for text in sentences(dict(remarks)):
                self._say(text)
            if outcomes:
                self._channel.call("agree", outcomes)
            tree = self._sender.tree
            for name, pair in outcomes.items():
                # A new directory is listed, so that the kernel never has to ask about its own files.
                if (pair is None or pair.local) and tree.mark(name) == FOLDER and name not in tree.listed:
                    tree.list(name)

    @contextlib.contextmanager
    def _handling(self, name: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._remarks[name] = f"could not update {{}} on your machine: {error.strerror}."

    def _remove(self, change: Change) -> None:
        path = self._folder / change.name
        if not path.exists() or not self._is_within_reach(change):
            return
        if path.is_dir():
            with contextlib.suppress(OSError):  # it has files that the kernel never saw
                path.rmdir()
        elif not self._is_replaceable(change):
            self._remarks[change.name] = _NOT_REMOVED
        elif change.kind == "returned" and time_in(change.local) / 1e9 > time.time() - RECENT_SECONDS:
            if not self._outputs.exists():  # a trainer keeps removing its old checkpoints
                self._remarks[change.name] = (
                    f"the host no longer has {{}}. Your copy is in {self._outputs} for a while."
                )
            self._set_aside(change.name, self._outputs)
        else:
            self._set_aside(change.name, self._removed)
            self._remarks[change.name] = f"the host no longer has {{}}. Your copy is in {self._removed}."

    def _set_aside(self, name: str, folder: Path) -> None:
        if not self._filled:
            prune_outputs(self._outputs.parent)
        self._filled.add(folder)
        set_aside(self._folder, name, folder)

    def _settle(self, change: Change, most_bytes: int) -> Pair | None:
        """Return the outcome of a change, or None if the file should be downloaded."""
        path = self._folder / change.name
        if change.far == FOLDER:
            if self._is_within_reach(change):
                path.mkdir(parents=True, exist_ok=True)
            return Pair(version_of(path), FOLDER, "returned")
        if self._has(change):
            return Pair(version_of(path), change.far, "returned")
        if not self._is_within_reach(change):
            self._remarks[change.name] = _OUTSIDE
        elif not self._is_replaceable(change):
            self._remarks[change.name] = _EDITED
            if version_of(path) != change.local:  # the next offer decides which version the kernel uses
                is_newer = time_in(change.far) > time_in(version_of(path))
                return Pair(change.local, UNSEEN if is_newer else change.far, "differs")
        elif size_in(change.far) <= most_bytes:
            return None
        else:
            self._remarks[change.name] = _LARGE
            if change.kind == "returned" and size_in(change.local) <= SMALL_BYTES and path.exists():
                self._set_aside(change.name, self._outputs)  # it may be the first part of the same file
                self._remarks[change.name] += f" Your outdated copy was moved to {self._outputs}."
        return Pair(version_of(path), change.far, "differs")

    def _download(self, changes: list[Change], progress: Progress, *, is_asked: bool) -> set[str]:
        by_name = {each.name: each for each in changes}
        paths = {name: self._place_of(name) for name in by_name}
        parts = [(each.name, each.far, self._drafts.start_of(paths[each.name], each.far)) for each in changes]
        n_bytes = sum(size_in(far) - start for _, far, start in parts)
        arrived: set[str] = set()
        for batch in batches(parts):
            progress(f"fetching {batch[0][0]}, {size(n_bytes)} to go.")
            chunks = self._channel.call("read", batch)
            with self._agreeing() as outcomes:
                for chunk in map(Chunk._make, chunks):
                    n_bytes -= len(chunk.data)
                    change = by_name[chunk.name]
                    path = paths[chunk.name]
                    with self._handling(chunk.name):
                        draft = self._drafts.add(path, chunk)
                        if draft is not None and (is_asked or self._is_replaceable(change)):
                            self._make_room(path, change)
                            draft.replace(path)
                            outcomes[chunk.name] = Pair(version_of(path), change.far, "returned")
            arrived.update(outcomes)
        for name in by_name.keys() - arrived:
            with self._handling(name):
                self._drafts.place_of(paths[name], by_name[name].far).unlink(missing_ok=True)
        return arrived

    def _place_of(self, name: str) -> Path:
        path = self._folder / name
        return path.resolve() if path.is_symlink() and self._sender.tree.versions.get(name) else path

    def _make_room(self, path: Path, change: Change) -> None:
        """Keep a local version that the host has never had."""
        if path.exists() and (change.kind in ("listed", "in use") or not self._is_replaceable(change)):
            path.rename(free_name(path))
            self._remarks[change.name] = _SET_ASIDE


def _nearest_first(change: Change) -> tuple[int, int]:
    return change.name.count("/"), size_in(change.far)


def _matches(name: str, pattern: str) -> bool:
    """Return whether the user has asked for a file, or it is in the notebook's directory anyway."""
    return not name.startswith("../") or is_within(name, pattern) or Path(name).match(pattern)
