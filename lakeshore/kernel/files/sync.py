"""`FileSync`: run a kernel's `Sender` and `Receiver` at the right moments."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import shlex
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from lakeshore.base import posix
from lakeshore.base.text import size, some, visible
from lakeshore.errors import LakeshoreError
from lakeshore.kernel.client.attendant import Attendant
from lakeshore.kernel.client.front_end import Waiting
from lakeshore.kernel.client.line import Line
from lakeshore.kernel.client.records import kernels_folder
from lakeshore.kernel.client.sites import Host
from lakeshore.kernel.files.channel import UNSEEN, Change, Channel
from lakeshore.kernel.files.sender import Progress, Sender, sentences
from lakeshore.planes.place import short_id
from lakeshore.planes.ssh.command import SshFailed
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

_TICK_SECONDS: Final = 0.1
_QUIET_SECONDS: Final = 1.0
_BUSY_SECONDS: Final = 2.0
_IDLE_SECONDS: Final = 10.0
_REST: Final = 20
"""The pauses between two searches for changes, and their least multiple of a search's duration."""
_LONGEST_PAUSE: Final = 60.0
_FETCH_WAITS: Final = (
    "lakeshore: the download starts after the earlier cells. Later cells reach the host only after it."
)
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


class FileSync:
    """The files of one kernel on a host."""

    def __init__(self, site: Host, line: Line) -> None:
        self._front = line.front
        self._line = line
        self._attendant = Attendant(line)
        self._record = record = line.record
        self._loop = asyncio.get_running_loop()
        folder = Path.cwd()
        directory = site.directory
        arguments = shlex.join([record.id, directory or "", str(folder), str(Path.home())])
        self._channel = Channel(lambda: site.start(f'depot "$home" {arguments}', is_lasting=True))
        self._sender = Sender(
            self._channel, folder, record.host or "", record.notebook, self._say, is_users=bool(directory)
        )
        self._receiver = Receiver(self._channel, self._sender, record.id, self._say)
        self._turn = kernels_folder() / f".{short_id(record.host or '', str(folder))}.files"
        self._unsaid: list[str] = []
        self._said_late: list[str] = []
        self._latest: Waiting | None = None
        self._is_due = True
        self._is_exchanging = False
        line.answer = self._answer

    @property
    def is_receiving(self) -> bool:
        """Whether the files that the last cell has written are about to arrive."""
        return self._record.job is not None and not self._is_busy and (self._is_due or self._is_exchanging)

    @property
    def _is_busy(self) -> bool:
        status = self._line.status
        has_earlier_cells = status is not None and status.n_cells > 0 and self._latest is None
        return has_earlier_cells or self._front.first_cell() is not None

    def follow_notebook(self) -> None:
        """Apply the rules for the notebook's own file to the path that the record has now."""
        path = self._record.notebook
        self._sender.notebook = path and self._sender.tree.name_of(path)

    def _say(self, text: str) -> None:
        self._loop.call_soon_threadsafe(self._show, f"lakeshore: {visible(text)}")

    def _show(self, *texts: str) -> None:
        """Show texts in the running cell, or else in a notebook's last cell, or else in the next one."""
        if self._front.first_cell() is None and self._latest and self._record.notebook:
            self._said_late += [text for text in texts if self._front.say(text, self._latest)]
        else:  # a program such as nbclient ignores the output of a finished cell
            self._unsaid = [text for text in (*self._unsaid, *texts) if not self._front.say(text)]

    async def send_for(self, cell: Waiting) -> None:
        """Return when the host has the files for a cell, or the cell has failed."""
        if self._latest and self._latest.request.session != cell.request.session:
            self._unsaid += self._said_late  # a reloaded page has missed these
        self._said_late = []
        self._show()
        self._latest = cell
        code = cell.request.content["code"]
        await self._attendant.attend(cell, lambda progress: self._sender.send_for(code, progress))
        self._is_due = True

    async def fetch(self, cell: Waiting, patterns: list[str]) -> None:
        """Download files, directories or patterns, which are relative to the notebook's directory."""

        def download(progress: Progress) -> None:
            with self._receiving():
                self._say(f"fetched {some(self._receiver.fetch(patterns, progress))}.")

        # An earlier cell may write the files, and a later one may remove them.
        if self._front.first_cell() is not cell:
            self._front.say(_FETCH_WAITS, cell)
        while not cell.is_complete and self._has_cells_before(cell):  # noqa: ASYNC110 - no event tells this
            await asyncio.sleep(_TICK_SECONDS)
        await self._attendant.attend(cell, download)

    def _has_cells_before(self, cell: Waiting) -> bool:
        status = self._line.status
        return self._front.first_cell() is not cell or (status is not None and status.n_cells > 0)

    def _answer(self, question: bytes) -> bytes | None:
        async def running_cell() -> Waiting | None:
            return self._front.first_cell()

        need, name = json.loads(question)
        try:
            with self._attendant.progress(
                asyncio.run_coroutine_threadsafe(running_cell(), self._loop).result()
            ) as show:
                return self._sender.provide(need, name, show).encode()
        except SshFailed as error:
            return str(error).encode() if error.is_of_script else None
        except InterruptedError:
            return None
        except (LakeshoreError, OSError, ValueError) as error:
            return f"{name} could not be sent: {error}".encode()

    @contextlib.contextmanager
    def _receiving(self) -> Iterator[None]:
        """Take turns with the other threads and relays that download to this directory."""
        with self._turn.open("ab") as file:
            posix.try_flock(file, fcntl.LOCK_EX)
            yield

    def _exchange(self, *, is_busy: bool, sends: bool) -> None:
        with (
            contextlib.suppress(LakeshoreError, OSError, ValueError),
            self._attendant.progress(None) as progress,
        ):
            with self._receiving():
                has_changes = self._receiver.collect(is_busy=is_busy)
            if sends:
                self._sender.tree.sweep()
                if has_changes or is_busy:
                    self._sender.send_for("", progress)

    async def run(self) -> None:
        """Exchange changes in the background, until cancelled. A failed exchange is repeated later."""
        ended_at = 0.0
        seconds = 0.0
        last_cell = None
        while True:
            await asyncio.sleep(_TICK_SECONDS)
            if self._line.status is None or self._record.job is None:
                self._is_due = True
                continue
            cell = self._front.first_cell()
            is_busy = self._is_busy
            if cell is not last_cell or (self._is_due and not is_busy):
                self._receiver.taken = {}
            last_cell = cell
            pause = max(_BUSY_SECONDS if is_busy else _IDLE_SECONDS, min(_REST * seconds, _LONGEST_PAUSE))
            if self._is_due and not is_busy:
                pause = min(_REST * seconds, _QUIET_SECONDS)
            elif not self._line.has_keeper:
                pause = _LONGEST_PAUSE
            started_at = time.monotonic()
            if started_at > ended_at + pause:
                self._is_due = is_busy
                self._is_exchanging = True
                n_failures = self._channel.n_failures
                await asyncio.to_thread(self._exchange, is_busy=is_busy, sends=True)
                # The first call after an outage only finds out that the connection is gone.
                if self._channel.n_failures > n_failures:
                    await asyncio.to_thread(self._exchange, is_busy=is_busy, sends=True)
                self._is_exchanging = False
                ended_at = time.monotonic()
                seconds = ended_at - started_at

    async def finish(self, seconds: float) -> None:
        """Download the last changes within a time limit, and end the depot."""
        if self._record.job is not None and self._line.status is not None:
            is_busy = self._front.first_cell() is not None
            try:
                await asyncio.wait_for(
                    asyncio.to_thread(self._exchange, is_busy=is_busy, sends=False), seconds
                )
            except TimeoutError:
                self._unsaid.append("lakeshore: some of the kernel's files may only be on the host so far.")
        sys.stderr.writelines(f"{text}\n" for text in (*self._said_late, *self._unsaid))
        self._channel.close()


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
