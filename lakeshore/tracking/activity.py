"""Record what one statement of a notebook does besides using its variables."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from lakeshore.ids import NEW_ID_EVENT
from lakeshore.tracking import accesses
from lakeshore.tracking.accesses import Access
from lakeshore.tracking.stamps import Stamp, stamp_of

_HASHED_BYTES: Final = 1 << 20
"""A file up to this size gets a digest. Hashing a larger one would slow down a plain cell."""
_MOST_FILES: Final = 1000


@dataclass(slots=True)
class Activity:
    """What a statement did while it ran. Create it in the statement's thread.

    Attributes
    ----------
    set_by_imports : set of str
        The environment variables that modules have set. All statements of a notebook share this set.
    read : dict
        The stamp of each file that it read, or None for one that is missing.
    imported : dict
        The same for the files that were read during imports: the user's modules, and what they load.
    written, replaced : set of str
        The files that it wrote or removed, and those of them to which it did not merely append.
    has_unknown_inputs : bool
        Whether it used the network, another program, a job or `input`, or read too many files to record.
    has_entropy : bool
        Whether it took random bytes from the system.
    """

    set_by_imports: set[str]
    read: dict[str, Stamp | None] = field(default_factory=dict)
    imported: dict[str, Stamp | None] = field(default_factory=dict)
    written: set[str] = field(default_factory=set)
    replaced: set[str] = field(default_factory=set)
    has_unknown_inputs: bool = False
    has_entropy: bool = False
    _thread: int = field(default_factory=threading.get_ident)

    def note(self, access: Access, subject: str) -> None:
        """Record one access. This is the listener for `accesses.watching`."""
        if access == "import's setting":
            self.set_by_imports.add(subject)
        elif access == "setting":
            self.set_by_imports.discard(subject)
        elif access == "entropy":
            # Servers in the kernel draw ids all the time, and so do libraries while they are imported.
            if threading.get_ident() == self._thread and not accesses.is_importing():
                self.has_entropy = True
        elif subject != NEW_ID_EVENT and accesses.is_in_background():
            return  # our threads also submit the statement's jobs
        elif access in ("write", "append", "remove"):
            self.written.add(subject)
            if access != "append":
                self.replaced.add(subject)
        elif access in ("read", "argument", "outside"):
            self._note_input(access, subject)

    def _note_input(self, access: Access, subject: str) -> None:
        if subject in self.read or subject in self.written:
            return
        if accesses.is_importing():
            if access == "read" and len(self.imported) < _MOST_FILES:
                self.imported[subject] = stamp_of(subject, hashed_bytes=_HASHED_BYTES)
        elif access == "outside":
            self.has_unknown_inputs = True
        elif len(self.read) >= _MOST_FILES:
            self.has_unknown_inputs = True
            accesses.skip_reads(self.note)
        else:
            self.read[subject] = stamp_of(subject, hashed_bytes=_HASHED_BYTES)

    def note_named(self, texts: Iterable[str]) -> None:
        """Record the files that these strings name as read, since C code opens files without an event."""
        for path in accesses.named_in(texts) - self.read.keys() - self.written:
            self.read[path] = stamp_of(path, hashed_bytes=_HASHED_BYTES)
