"""Stop a job that receives a key from one job through `result_of`, but reads another version of its file.

`run.read` returns the latest version, since the jobs of a chain may update one file in turn. In a sweep whose
jobs all write ``model.pt``, that is another job's model, and only the user knows which one was meant. If
several jobs have sent the key, they probably share the file, so the reader gets only a warning.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
from collections import defaultdict
from itertools import islice
from pathlib import Path
from typing import Final

from lakeshore.context import stamp_of
from lakeshore.errors import DispatchError, KeyContractError
from lakeshore.outputs.entries import parents_of
from lakeshore.outputs.layout import Ledger
from lakeshore.planes.files import FILES, JOBS, job_key
from lakeshore.tracking.accesses import unobserved
from lakeshore.worker.running.state import RunState

_MOST_PARTS: Final = 1000
"""A result may be a large table, or a graph with cycles."""
_MOST_CHECKS: Final = 10
"""With a control plane, each check takes requests."""


class ReceivedKeys:
    """The strings in the results that one attempt has received, any of which may be a key."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._senders: defaultdict[str, set[str]] = defaultdict(set)
        self._checked: set[tuple[str, str]] = set()

    def add(self, job: str, result: object) -> None:
        """Remember the strings among the outermost parts of a job's result."""
        parts = [result]
        for part in parts:  # the list is the queue of the search
            if isinstance(part, str):
                self._senders[part].add(job)
            elif isinstance(part, (dict, list, tuple)):
                items = part.values() if isinstance(part, dict) else part
                parts += islice(items, _MOST_PARTS - len(parts))

    def warning_for(self, root: Path, key: str, path: Path) -> str | None:
        """Return a warning if the latest version of a key, at `path`, is not that of a job which sent it.

        Raises
        ------
        KeyContractError
            If only that job has sent it.
        """
        scope = f"{self._state.envelope.prefix}/"
        for name, place in zip((key, *parents_of(key)), (path, *path.parents), strict=False):
            senders = self._senders.get(name) or self._senders.get(name.removeprefix(scope)) or set()
            for job in islice(senders, _MOST_CHECKS):
                if len(self._checked) >= _MOST_CHECKS or (job, name) in self._checked:
                    break
                self._checked.add((job, name))
                with contextlib.suppress(DispatchError, OSError), unobserved():  # an outage is no difference
                    if self._differs(job, root, name, place, has_other_senders=len(senders) > 1):
                        text = (
                            f"the file {name!r} from run.read is not the version that job {job} "
                            "wrote. To read each job's file, give the jobs different keys, for example with "
                            "run.invocation_id"
                        )
                        if len(senders) > 1:
                            return text
                        self._checked.discard((job, name))
                        raise KeyContractError(f"{text}. For the latest version, open run.root / key")
        return None

    def _differs(self, job: str, root: Path, key: str, path: Path, *, has_other_senders: bool) -> bool:
        remote = self._state.rules.remote
        if remote is None:
            record = Ledger(root).record_of(job)
            base = path.parents[key.count("/")]
            entries = [] if record is None else record.output(key)
            return any(entry.is_made and not entry.is_at(base / entry.name) for entry in entries)
        sent = remote.describe(JOBS, job_key(job, key))
        if sent is None or (sent.is_folder and has_other_senders):  # the jobs may have filled it together
            return False
        if path.is_file():
            return _digest_of(path, stamp_of(path)) != sent.digest
        return remote.describe(FILES, key, self._state.claimed.id) not in (None, sent)


@functools.lru_cache(maxsize=_MOST_CHECKS)  # many jobs may read one large input
def _digest_of(path: Path, stamp: str) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
