"""The journal that describes a job's variables and files: its values, their frames, and a reader.

Each value is a dict, and one of its keys tells what it is.

===============  ===================================================================================
key              content
===============  ===================================================================================
``"files"``      `FilesReport`. Written repeatedly while a cell runs.
``"workspace"``  `WorkspaceReport`. Written on the host of an agent.
``"hardware"``   `Hardware`. Written before a cell runs, and afterwards if it has found an accelerator.
``"saving"``     `SavingReport`. Written whenever it changes, and when a later attempt starts.
``"remembered"`` A packed value for later attempts. See `lakeshore.worker.reporting.remembered`.
``"storing"``    True. A cancelled job has stopped, and is storing its variables.
``"output"``     The items of a job's log that came after it was cancelled. Release 0.6 has also
                 written this key without items, beside ``"replaced"``, which is ignored.
``"ending"``     `Ending`. Written when a cell ends.
``"parts"``      The bytes of the parcel that the ending lists. See `lakeshore.cells.stored`.
``"keys"``       `KeysReport`. Written by any job that succeeds after it has used `run.write`.
===============  ===================================================================================
"""

from __future__ import annotations

import os
import posixpath
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, NotRequired, Required, Self, TypedDict

from lakeshore import wire
from lakeshore.base.file_version import PortableVersion
from lakeshore.operations.frames import frames_so_far
from lakeshore.planes.contract import VARIABLES_SUFFIX, Plane
from lakeshore.tracking.stamps import FileUse
from lakeshore.wire.held_records import HeldCode, HeldGroup
from lakeshore.wire.parcel_records import Record, StoredRecords, records_from_stored


class Resided(TypedDict):
    """What a cell's job has left in its process and in held groups. See `lakeshore.cells.resident`.

    Attributes
    ----------
    holder : str
        The worker that has the process.
    was_warm : bool
        Whether the process still had the objects of the job before.
    groups, superseded
        The new groups, and the versions of the job's groups that they replace.
    gone : list of str
        The variables of the job's groups that existed only in another process.
    code, rebuilt
        What the kernel needs in order to hold a returned result: the code in each, by its name in the parcel,
        and the numbers of the changed inputs whose form has changed too. Old workers omit both.
    uses_gpu : bool
        Whether the process uses a GPU. Old workers omit it.
    """

    holder: str
    was_warm: bool
    groups: list[HeldGroup]
    superseded: list[str]
    gone: list[str]
    code: NotRequired[dict[str, HeldCode]]
    rebuilt: NotRequired[list[int]]
    uses_gpu: NotRequired[bool]


class Ending(TypedDict, total=False):
    """The summary of what a cell did. Objects are identified by their numbers in its `Table`.

    A cell under ``%%lakeshore submit`` writes only the first five keys.

    Attributes
    ----------
    format : int
        The version of the data format.
    records : list
        The index of the parcel that follows.
    deleted : list of str
        The variables that the cell deleted.
    refused : dict
        For each variable that could not be stored, the reason.
    descriptions : dict
        A short description of each variable that the cell assigned or changed. Old workers omit it.
    changed, replaced, lost : list of int
        The inputs that the cell changed: those that can be updated in place, those that cannot, and those
        that can no longer be pickled.
    environment : dict
        The environment variables that it set, with None for those that it removed.
    notes, traceback : list of str
        Sentences for the status line, and the lines of the cell's error.
    has_value : bool
        Whether the last expression had a value, even one that could not be stored.
    imported : list of str
        The cell's own imports that succeeded.
    pending_imports : list of str
        Those that are lazy and still unresolved, if there are any.
    prepended, appended : list of str
        The entries that it added to `sys.path`. Only written on the notebook's machine.
    folder : str or None
        Its new working directory, if it changed the directory. Only written on the notebook's machine.
    resided : Resided
        The results that are not in the parcel. Old workers omit it.
    unused, missed : list of str
        The spare variables that it has not looked up, and the variables that it has looked up in vain.
    is_partial : bool
        Whether large results were left out, because the store could not take them.
    """

    format: int
    records: StoredRecords
    deleted: Required[list[str]]
    refused: Required[dict[str, str]]
    descriptions: dict[str, str]
    changed: list[int]
    replaced: list[int]
    lost: list[int]
    environment: dict[str, str | None]
    notes: list[str]
    traceback: list[str]
    has_value: bool
    imported: list[str]
    pending_imports: list[str]
    prepended: list[str]
    appended: list[str]
    folder: str | None
    resided: Resided
    unused: list[str]
    missed: list[str]
    is_partial: bool


class FilesReport(TypedDict):
    """Pairs of an encoded path and a stored `FileUse`, and the machine that the files are on."""

    files: list[list[Any]]
    machine: str


class WorkspaceReport(TypedDict, total=False):
    """Facts about a job's directory on the host of an agent. `StoredFacts` describes them.

    A job reports ``folder`` when it starts. When it ends, it reports ``found``, and then the others.
    A job of a sweep reports ``area`` on any machine.
    """

    folder: bytes
    area: bytes
    found: list[str]
    sought: dict[str, int]
    missing: list[str]
    written: list[list[Any]]
    packed: dict[str, list[Any]]
    removed: list[str]
    created: list[str]
    appended: list[str]
    sent: dict[str, str]
    is_shared: bool


class KeysReport(TypedDict):
    """Pairs of an encoded key and its size.

    Old workers omit the job's encoded ``root`` and ``ledger``, and the ``times`` of the files in nanoseconds.
    """

    keys: list[list[Any]]
    more: int
    is_uploaded: bool
    root: NotRequired[bytes]
    ledger: NotRequired[bytes]
    times: NotRequired[list[int]]


class Hardware(TypedDict):
    """Where the process of a cell's job runs.

    Attributes
    ----------
    machine, host : str
        The id and the name of the machine.
    is_node : bool
        Whether SLURM has allocated the machine.
    accelerators : list of str
        The name of each GPU or other accelerator that the process may use.
    """

    machine: str
    host: str
    is_node: bool
    accelerators: list[str]


class SavingReport(TypedDict):
    """What a crash would cost a cell's job. Each report replaces the one before.

    Attributes
    ----------
    saved_at : float or None
        When the latest snapshot was taken, by the worker's clock. None if there is none.
    line : int or None
        The line of the cell at which it was taken.
    obstacle : str or None
        Why the cell cannot be saved at present, with the fix.
    notes : list of str
        Warnings, such as that the cell has started again, or that its result may not be exact.
    remarks : list of str
        Neutral sentences, such as that the cell has resumed.
    """

    saved_at: float | None
    line: int | None
    obstacle: str | None
    notes: list[str]
    remarks: list[str]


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


class Packed(NamedTuple):
    """The place of a file within one of its job's packs. See `lakeshore.shipping.packs`."""

    key: str
    start: int
    size_bytes: int


def key_of(name: str) -> str:
    """Return the key under which a file is stored. A key cannot lead outside its scope."""
    return "/".join("^" if part == ".." else part for part in name.split("/"))


def files_frames(machine: str, uses: Mapping[str, FileUse]) -> list[bytes]:
    """Return the frames that report how a job has used files on its `machine`."""
    # A path need not be valid Unicode, so it is stored as bytes.
    files = [[path.encode("utf-8", "surrogateescape"), use.to_stored()] for path, use in uses.items()]
    return wire.value_frames(FilesReport(files=files, machine=machine))


def hardware_frames(hardware: Hardware) -> list[bytes]:
    """Return the frames that report where a job runs."""
    return wire.value_frames({"hardware": hardware})


def modules_frames(names: list[str]) -> list[bytes]:
    """Return the frames that report the use of modules."""
    return wire.value_frames({"modules": names})


def saving_frames(report: SavingReport) -> list[bytes]:
    """Return the frames that report a job's snapshots."""
    return wire.value_frames({"saving": report})


def workspace_frames(report: WorkspaceReport) -> list[bytes]:
    """Return the frames that report facts about a job's directory."""
    return wire.value_frames({"workspace": report})


@dataclass(slots=True)
class StoredFacts:
    """A reader for the variables journal of a job's last attempt. It loads no variables.

    Attributes
    ----------
    uses : dict
        How the job used each file, by path.
    machine : str or None
        The machine that those files are on.
    modules : set of str
        Those of `CellIdentity.other_modules` that any attempt has used.
    hardware : Hardware or None
        Where a cell's job ran. Old workers do not report it.
    saving : SavingReport or None
        The latest report about its snapshots.
    ending : Ending or None
        The summary of the job's changes, or None until the job has finished.
    output : list
        The items of its log that came after it was cancelled.
    folder : str or None
        The job's directory, if it ran on the host of an agent.
    area : str or None
        Where its own files are, if it belongs to a sweep.
    written : list of Written
        The files that it wrote there.
    packed : dict
        The places of those that have no key of their own, by name.
    removed, created : list of str
        The files and directories that it removed there, and the directories that it created.
    has_listed_files : bool
        Whether it has reported these three. A job that was killed has not.
    appended : list of str
        Those of the `written` files to which it only added rows, if it ran in its own tree.
    sent : dict
        The content name of the version that was sent, for each sent file that the job wrote or removed.
        It is empty for a file of which the job has used an unrelated version. Its start reports those too.
    found : list of str
        The files that it used there although they were not sent, because earlier jobs wrote them.
    sought : dict
        The patterns that it looked for outside the project there, each with its number of matches.
    missing : list of str
        The paths of the project that it used there and did not have.
    has_lacked_files : bool
        Whether it failed because of these, or because of a path that only the submitter's machine has.
    is_shared : bool
        Whether another job ran in that directory at the same time.
    keys : dict
        The size of each file that it wrote with `run.write`, by key. A directory has None.
    more_keys : int
        The number of further keys.
    is_uploaded : bool
        Whether those files were uploaded to a control plane.
    root, ledger : str or None
        Their root directory on the worker, and the directory with the versions of its files.
    key_versions : dict
        The versions of those files.
    """

    plane: Plane
    id: str
    uses: dict[str, FileUse] = field(default_factory=dict)
    machine: str | None = None
    modules: set[str] = field(default_factory=set)
    hardware: Hardware | None = None
    saving: SavingReport | None = None
    ending: Ending | None = None
    output: list[dict[str, Any]] = field(default_factory=list)
    folder: str | None = None
    area: str | None = None
    written: list[Written] = field(default_factory=list)
    packed: dict[str, Packed] = field(default_factory=dict)
    removed: list[str] = field(default_factory=list)
    created: list[str] = field(default_factory=list)
    appended: list[str] = field(default_factory=list)
    has_listed_files: bool = False
    found: list[str] = field(default_factory=list)
    sought: dict[str, int] = field(default_factory=dict)
    missing: list[str] = field(default_factory=list)
    has_lacked_files: bool = False
    sent: dict[str, str] = field(default_factory=dict)
    is_shared: bool = False
    keys: dict[str, int | None] = field(default_factory=dict)
    more_keys: int = 0
    is_uploaded: bool = False
    root: str | None = None
    ledger: str | None = None
    key_versions: dict[str, PortableVersion] = field(default_factory=dict)
    _parts: Any = None
    _is_storing: bool = False
    _cursor: int = -1
    _assembler: wire.Assembler = field(default_factory=wire.Assembler)

    def records(self) -> list[Record]:
        """Return the index of the parcel that the job has stored, which is empty until it has finished."""
        if self.ending is None:
            return []
        return records_from_stored(self.ending.get("records", []))

    def full_key(self, name: str, prefix: str) -> str:
        """Return the key that has the bytes of a `written` file. `prefix` is the scope of the job's keys."""
        return self.packed[name].key if name in self.packed else posixpath.join(prefix, key_of(name))

    @classmethod
    def of(cls, plane: Plane, id: str, *, until_ending: bool = False) -> Self:
        """Return what a job has stored so far, as `read` finds it."""
        stored = cls(plane, id)
        stored.read(until_ending=until_ending)
        return stored

    def read(self, *, until_ending: bool = False) -> None:
        """Read the frames that are available, without waiting."""
        for event in self._events():
            if event.kind == "attempt":
                self._forget_attempt()
            elif event.kind == "value":
                self._take(event.value)
                if until_ending and type(event.value) is dict and "ending" in event.value:
                    break

    def _forget_attempt(self) -> None:
        self.uses = {}
        self.hardware = None
        self.saving = None
        self.ending = None
        self._parts = None
        self.written = []
        self.packed = {}
        self.removed = []
        self.created = []
        self.appended = []
        self.has_listed_files = False
        self.sought = {}
        self.missing = []
        self.has_lacked_files = False
        self.keys = {}
        self.more_keys = 0
        self.key_versions = {}

    def _take(self, value: Any) -> None:
        # Many small parts are stored together, so the whole value may be an item of content.
        if type(value) is wire.Stored or "parts" in value:
            self._parts = value
        elif "files" in value:
            self._take_files(value)
        elif "workspace" in value:
            self._take_workspace(value["workspace"])
        elif "keys" in value:  # before "output", which stored values of these kinds may also have
            self._take_keys(value)
        elif "hardware" in value:  # likewise
            self.hardware = value["hardware"]
        elif "modules" in value:  # likewise
            self.modules.update(value["modules"])
        elif "saving" in value:  # likewise
            self.saving = value["saving"]
        elif "output" in value:
            self.output += value["output"]
        elif "storing" in value:
            self._is_storing = True
        else:
            self.ending = value["ending"]
            self._parts = None  # a resumed job writes a second ending, which has its own parts

    def _take_files(self, report: FilesReport) -> None:
        self.machine = report["machine"]
        for encoded, use in report["files"]:
            path = encoded.decode("utf-8", "surrogateescape")
            self.uses[path] = FileUse.from_stored(use)

    def _take_workspace(self, report: WorkspaceReport) -> None:
        if "folder" in report:
            self.folder = os.fsdecode(report["folder"])
            self.sent = report.get("sent", {})
        elif "area" in report:
            self.area = os.fsdecode(report["area"])
        elif "missing" in report:
            self.missing = report["missing"]
            self.has_lacked_files = True
        elif "found" in report:
            self.found = report["found"]
            self.sought = report.get("sought", {})
        else:
            self.written = [Written(*fields) for fields in report["written"]]
            self.packed = {name: Packed(*place) for name, place in report.get("packed", {}).items()}
            self.removed = report.get("removed", [])  # old workers omit these two
            self.created = report.get("created", [])
            self.appended = report.get("appended", [])
            self.has_listed_files = True
            self.sent = report["sent"]
            self.is_shared = report["is_shared"]

    def _take_keys(self, report: KeysReport) -> None:
        self.keys = {os.fsdecode(key): size for key, size in report["keys"]}
        self.more_keys = report["more"]
        self.is_uploaded = report["is_uploaded"]
        self.root = os.fsdecode(report["root"]) if "root" in report else None
        self.ledger = os.fsdecode(report["ledger"]) if "ledger" in report else None
        for (key, size), modified_ns in zip(self.keys.items(), report.get("times", ()), strict=False):
            if size is not None:
                self.key_versions[key] = PortableVersion(size, modified_ns)

    def _events(self) -> Iterator[wire.Event]:
        for seq, frame in frames_so_far(self.plane, self.id + VARIABLES_SUFFIX, self._cursor):
            self._cursor = seq
            event = self._assembler.feed(bytes(frame))
            if event is not None:
                yield event
