"""Read the journal that describes a job's variables and files. `lakeshore.cells.stored` writes it.

While the job runs, it writes ``{"files": stamps}``. At the end it writes ``{"ending": ...}``, which lists the
records of a parcel, and then ``{"parts": ...}`` with the parcel's bytes. A cancelled job first writes
``{"storing": True}``, and writes its last output as ``{"output": items}``. On the host of an
agent, ``{"workspace": ...}`` gives the job's directory at the start, and the files that it wrote at the end.

The ending has ``"descriptions"`` of the variables. Any job that succeeds after it has used `run.write` writes
``{"keys": ...}``. That value also has an empty ``"output"``, so that earlier releases ignore it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from lakeshore import wire
from lakeshore.errors import WaitTimeout
from lakeshore.planes.contract import VARIABLES_SUFFIX, Plane

OUTPUT: Final = "output"
"""The dict key under which the stamp of a file that the job wrote is stored."""


class Written(NamedTuple):
    """A file that a job wrote.

    Attributes
    ----------
    name : str
        Its path relative to the job's directory.
    content : str or None
        Its content name, or None if it was not stored.
    """

    name: str
    size_bytes: int
    modified_ns: int
    content: str | None


def key_of(name: str) -> str:
    """Return the key under which a file is stored. A key cannot lead outside its scope."""
    return "/".join("^" if part == ".." else part for part in name.split("/"))


@dataclass(slots=True)
class StoredFacts:
    """A reader for the variables journal of a job's last attempt. It loads no variables.

    Attributes
    ----------
    files : dict
        Stamps by path; see `lakeshore.tracking.reads`.
    machine : str or None
        The machine that those files are on.
    ending : dict or None
        The summary of the job's changes, or None until the job has finished.
    output : list
        The items of its log that came after it was cancelled.
    folder : str or None
        The job's directory, if it ran on the host of an agent.
    written : list of Written
        The files that it wrote there.
    sent : dict
        For those of them that were sent with the job, the content name of the version that was sent.
    found : list of str
        The files that it used there although they were not sent, because earlier jobs wrote them.
    is_shared : bool
        Whether another job ran in that directory at the same time.
    keys : dict
        The size of each file that it wrote with `run.write`, by key. A directory has None.
    more_keys : int
        The number of further keys.
    is_uploaded : bool
        Whether those files were uploaded to a control plane.
    """

    plane: Plane
    id: str
    files: dict[str, Any] = field(default_factory=dict)
    machine: str | None = None
    ending: dict[str, Any] | None = None
    output: list[dict[str, Any]] = field(default_factory=list)
    folder: str | None = None
    written: list[Written] = field(default_factory=list)
    found: list[str] = field(default_factory=list)
    sent: dict[str, str] = field(default_factory=dict)
    is_shared: bool = False
    keys: dict[str, int | None] = field(default_factory=dict)
    more_keys: int = 0
    is_uploaded: bool = False
    _parts: Any = None
    _is_storing: bool = False
    _cursor: int = -1
    _assembler: wire.Assembler = field(default_factory=wire.Assembler)

    def read(self, *, until_ending: bool = False) -> None:
        """Read the frames that are available, without waiting."""
        for event in self._events():
            if event.kind == "attempt":
                self.files, self.ending, self._parts, self.written = {}, None, None, []
                self.keys, self.more_keys = {}, 0
            elif event.kind != "value":
                continue
            elif (
                type(event.value) is wire.Stored or "parts" in event.value
            ):  # many small parts are stored together as one item of content
                self._parts = event.value
            elif "files" in event.value:
                self.machine = event.value["machine"]
                self.files |= {
                    path.decode("utf-8", "surrogateescape"): at for path, at in event.value["files"]
                }
            elif "workspace" in event.value:
                facts = event.value["workspace"]
                if "folder" in facts:
                    self.folder = os.fsdecode(facts["folder"])
                elif "found" in facts:
                    self.found = facts["found"]
                else:
                    self.written = [Written(*each) for each in facts["written"]]
                    self.sent, self.is_shared = facts["sent"], facts["is_shared"]
            elif "keys" in event.value:
                self.keys = {os.fsdecode(key): size for key, size in event.value["keys"]}
                self.more_keys, self.is_uploaded = event.value["more"], event.value["is_uploaded"]
            elif "output" in event.value:
                self.output += event.value["output"]
            elif "storing" in event.value:
                self._is_storing = True
            else:
                self.ending, self._parts = event.value["ending"], None  # a resumed job has one more
                if until_ending:
                    break

    def _events(self) -> Iterator[wire.Event]:
        with contextlib.suppress(WaitTimeout):  # no more frames now
            for seq, frame in self.plane.journal_read(
                self.id + VARIABLES_SUFFIX, since=self._cursor, timeout=0
            ):
                self._cursor = seq
                if (event := self._assembler.feed(bytes(frame))) is not None:
                    yield event
