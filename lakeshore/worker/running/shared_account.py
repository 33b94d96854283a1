"""Tell an owner what follows from a job running under the account of a shared worker."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import pwd
import re
import stat
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.base.file_version import FileVersion
from lakeshore.base.patching import tolerating
from lakeshore.base.processes.identity import exists
from lakeshore.base.text import some
from lakeshore.errors import ClaimLost
from lakeshore.planes.personal import own_worker_command
from lakeshore.shipping.credentials import is_credential
from lakeshore.worker.outcome import Done, Failed, failed
from lakeshore.worker.running.state import RunState

_DENIALS: Final = ("PermissionError", "Permission denied")
"""A library written in C, or a notebook's kernel, only describes the cause of its error."""
_LEDGER: Final = "logins.json"
_CACHE: Final = ".cache"
_DEPTHS: Final = {".config": 4, ".local": 4, _CACHE: 3}
"""The most parts of a path below these directories, as in ``.cache/huggingface/token``. Others have 2."""
_MOST_ENTRIES: Final = 300
_MOST_FOLDERS: Final = 500
_HARMLESS: Final = re.compile(
    r"(history|hst|hsts|viminfo|known_hosts(\.old)?|\.lock|\.log|\.sqlite(-\w+)?)$|^\.(nfs|Xauthority)"
)
_LOGINS: Final = re.compile(r"token|auth|login|\.(conf|cfg)$|(config|hosts|settings)\.(json|toml|ya?ml)$")
"""The names of files that may have a login, although others can read them."""


def call_explaining(state: RunState, call: Callable[[], Done | Failed]) -> Done | Failed:
    """Make the call of an owner's job, with notes about shared logins and denied permissions."""
    command = own_worker_command(state.claimed.queue)
    advice = f"To run jobs under your own account, start your own workers: {command}"

    def note(text: str) -> None:
        if not state.is_forked() and not state.cancel.stopping():
            with contextlib.suppress(ClaimLost):  # it must not replace the job's own error
                state.note(text)

    logins = Logins(state.claimed.owner or "", note, advice)
    with contextlib.nullcontext() if state.rules.rank else logins.watching():
        try:
            outcome = call()
        except Exception as error:
            if _is_denial(failed(error)):
                note(_hint(advice))
                if "origin" not in state.envelope.cfg:  # no panel shows its log
                    error.add_note(f"lakeshore: {_hint(advice)}")
            raise
    if isinstance(outcome, Failed) and _is_denial(outcome):
        note(_hint(advice))
    return outcome


def _is_denial(failure: Failed) -> bool:
    return not failure.refused and any(text in f"{failure.type} {failure.message}" for text in _DENIALS)


def _hint(advice: str) -> str:
    try:
        account = pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:  # a container's user may have no name
        account = str(os.geteuid())
    return f"the job ran under the worker's account ({account}), without your permissions. {advice}"


# Name the logins that owners' jobs leave in the worker's home directory, where all other jobs find them. A
# home for each owner would hide the caches, packages and credentials that the administrator has set up. A
# program may write a login, and its job may run for days or be killed. Each job therefore compares the files
# with a ledger when it starts and when it ends. None of them is ever read.


class _Version(NamedTuple):
    """The parts of a `FileVersion` that outlast a reboot."""

    inode: int
    size_bytes: int
    modified_ns: int


@dataclass(slots=True)
class _Ledger:
    """What the workers of one account know about its home directory.

    Attributes
    ----------
    versions : dict
        The `_Version` of each file at the last comparison.
    writers : dict
        For each file, the owners whose jobs were running when it changed.
    running : dict
        The owner of each running job, by the id of its process.
    """

    versions: dict[str, _Version] = field(default_factory=dict)
    writers: dict[str, list[str]] = field(default_factory=dict)
    running: dict[str, str] = field(default_factory=dict)

    def compare(self, versions: dict[str, _Version]) -> None:
        """Attribute the changes since the last comparison, also to the jobs that were killed meanwhile."""
        for name, version in versions.items():
            before = self.versions.get(name)
            if version != before and self.running:
                self.writers[name] = sorted({*self.writers.get(name, ()), *self.running.values()})
            elif before is None or version.inode != before.inode:  # the administrator has replaced it
                self.writers.pop(name, None)
        self.writers = {name: owners for name, owners in self.writers.items() if name in versions}
        self.versions = versions
        self.running = {pid: owner for pid, owner in self.running.items() if exists(int(pid))}


class Logins:
    """Watches one attempt of an owner's job. `advice` is a sentence that says how to get a private home."""

    def __init__(self, owner: str, note: Callable[[str], None], advice: str) -> None:
        self._owner = owner
        self._note = note
        self._advice = advice
        self._home = Path(os.path.expanduser("~"))  # noqa: PTH111 - it raises no error
        self._ours = settings.read().home
        self._pid = os.getpid()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Name the logins of other owners before the block, and the changed ones after it."""
        before = None
        with tolerating("look for logins in the home directory"), self._compared() as ledger:
            ledger.running[str(self._pid)] = self._owner
            before = ledger
        if before is not None:
            self._note_foreign(before.writers)
        try:
            yield
        finally:
            if before is not None and os.getpid() == self._pid:
                with tolerating("look for logins in the home directory"):
                    self._finish(before.versions)

    def _finish(self, before: dict[str, _Version]) -> None:
        with self._compared() as ledger:
            ledger.running.pop(str(self._pid), None)
        changed = [name for name, version in ledger.versions.items() if version != before.get(name)]
        if changed:
            self._note(
                f"{_shown(changed)} changed while this job ran, in the home directory of the worker's "
                "account. If that is a login, it applies to the jobs of all owners. To undo a login of "
                f"yours, log out in another job. {self._advice}"
            )

    def _note_foreign(self, writers: dict[str, list[str]]) -> None:
        foreign = {name: others for name, owners in writers.items() if (others := {*owners} - {self._owner})}
        if foreign:
            names = sorted({owner for owners in foreign.values() for owner in owners})
            self._note(
                f"a job of {some(names)} may have left a login in {_shown(list(foreign))}, which this job "
                f"would use, because all owners share the worker's home directory. {self._advice}"
            )

    @contextlib.contextmanager
    def _compared(self) -> Iterator[_Ledger]:
        """Lock the ledger, bring it up to date, and store it after the block."""
        path = self._ours / _LEDGER
        self._ours.mkdir(mode=0o700, parents=True, exist_ok=True)
        with path.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            ledger = _Ledger()
            with contextlib.suppress(FileNotFoundError, ValueError, TypeError):
                ledger = _Ledger(**json.loads(path.read_bytes()))
            ledger.versions = {name: _Version(*fields) for name, fields in ledger.versions.items()}
            ledger.compare(dict(self._files()))
            yield ledger
            posix.write_atomically(path, json.dumps(asdict(ledger)).encode())

    def _files(self) -> Iterator[tuple[str, _Version]]:
        """Yield the hidden files that may have a login, nearest to the home directory first."""
        waiting = deque([""])
        for _ in range(_MOST_FOLDERS):
            if not waiting:
                return
            folder = waiting.popleft()
            for entry in _entries(self._home / folder, is_home=not folder):
                name = folder + entry.name
                with contextlib.suppress(OSError):  # it has just been removed
                    if entry.is_dir():
                        is_near = name.count("/") + 1 < _DEPTHS.get(name.partition("/")[0], 2)
                        if is_near and entry.path != str(self._ours):
                            waiting.append(f"{name}/")
                    elif _may_have_login(name, found := entry.stat()):
                        yield name, _Version(found.st_ino, *FileVersion.of(found).portable)


def _entries(folder: Path, *, is_home: bool) -> list[os.DirEntry[str]]:
    """Return the hidden entries of the home directory, or all those of another that is no large cache."""
    with contextlib.suppress(OSError), os.scandir(folder) as listing:
        if is_home:
            return [entry for entry in listing if entry.name.startswith(".")]
        entries = list(islice(listing, _MOST_ENTRIES + 1))
        return entries if len(entries) <= _MOST_ENTRIES else []
    return []


def _may_have_login(name: str, found: os.stat_result) -> bool:
    if not stat.S_ISREG(found.st_mode) or not found.st_size or _HARMLESS.search(name):
        return False
    if "/" not in name or is_credential(name):
        return True
    last = name.rpartition("/")[2]
    if name.startswith(f"{_CACHE}/"):  # libraries create their downloads with a private mode
        return last.endswith(("token", "tokens"))
    return not found.st_mode & stat.S_IROTH or _LOGINS.search(last) is not None


def _shown(names: list[str]) -> str:
    return some([f"~/{name}" for name in sorted(names)], most=10)
