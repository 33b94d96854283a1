"""Find the kernel of a notebook, and let notebooks and shells share it.

A path is no identity: ``Untitled.ipynb`` is used again and again, and notebooks are renamed and copied. A
kernel belongs to a notebook that is the same file, and that also has cells which the kernel has run.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import time
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

import psutil
from jupyter_core.paths import jupyter_runtime_dir

from lakeshore.base.processes import tree
from lakeshore.kernel.cell_reference import FIELD
from lakeshore.kernel.client.records import KernelRecord, all_records, kernels_folder
from lakeshore.kernel.messages import Message
from lakeshore.planes.blobs import try_lock
from lakeshore.planes.place import short_id

_RANDOM_ID: Final = re.compile(r"(?!cell)[\w-]{8,64}")
"""Tools such as nbstripout number the cells, and VS Code sends a URI."""
_MOST_CELLS: Final = 2000
_HANDOVER_SECONDS: Final = 30.0


class Notebook(NamedTuple):
    """What a notebook's file says about its identity. See `KernelRecord`."""

    path: str
    inode: int | None
    cell_ids: set[str]
    sources: set[str]
    kernelspec: str | None = None

    @classmethod
    def read(cls, path: str) -> Notebook:
        """Read a file. One that is missing or is no notebook has no cells."""
        try:
            document = json.loads(Path(path).read_bytes())
            cells = [each for each in document["cells"] if each["cell_type"] == "code"]
            ids = {cell["id"] for cell in cells if _RANDOM_ID.fullmatch(cell.get("id") or "")}
            codes = ("".join(cell["source"]) for cell in cells)
            sources = {_digest(code) for code in codes if code.strip()}
            kernelspec = document.get("metadata", {}).get("kernelspec") or {}
            return cls(path, Path(path).stat().st_ino, ids, sources, kernelspec.get("name"))
        except (OSError, ValueError, LookupError, TypeError, AttributeError):
            return cls(path, None, set(), set())

    def owns(self, record: KernelRecord) -> bool:
        """Return whether a kernel is this notebook's."""
        if record.notebook is None:
            return False
        is_renamed = self.inode is not None and self.inode == record.inode
        return (record.notebook == self.path or is_renamed) and self.has_cells_of(record)

    def is_edit_of(self, record: KernelRecord) -> bool:
        """Like `owns`, for a file that a tool has written. Tools such as jupytext replace or omit the ids."""
        is_same_file = (record.notebook, record.inode) == (self.path, self.inode)
        if is_same_file and not self.cell_ids and not self.sources.isdisjoint(record.sources):
            return True
        return self._replace(cell_ids=set()).owns(record)

    def may_own(self, record: KernelRecord) -> bool:
        """Return whether a kernel is worth offering, although it is not known to be this notebook's."""
        if record.notebook is None or not record.sources:
            return False
        is_moved = not Path(record.notebook).exists() and self.has_cells_of(record)
        return record.notebook == self.path or is_moved

    def has_cells_of(self, record: KernelRecord) -> bool:
        """Return whether a kernel has run this notebook, or a copy of it."""
        if self.cell_ids and record.cell_ids:
            return not self.cell_ids.isdisjoint(record.cell_ids)
        # Many notebooks share a cell of imports, so one common cell proves little.
        common = self.sources.intersection(record.sources)
        is_most = 2 * len(common) > min(len(self.sources), len(record.sources))
        is_of_empty = record.sources == [_digest("")]  # only a shell has used it, and the file had no code
        return is_of_empty or (is_most and (len(common) > 1 or self.sources == set(record.sources)))


def _digest(code: str) -> str:
    return short_id(ascii(code.strip()))


def cell_id_of(request: Message) -> str | None:
    """Return the id of a request's cell, if no other notebook is likely to have it."""
    id = request.read("metadata").get("cellId")
    return id if isinstance(id, str) and _RANDOM_ID.fullmatch(id) else None


def note_cell(record: KernelRecord, request: Message) -> bool:
    """Add a cell to the record of a kernel, and return whether that has changed it."""
    has_changed = False
    for known, new in (
        (record.cell_ids, cell_id_of(request)),
        (record.sources, _digest(request.content["code"])),
    ):
        if new is not None and new not in known:
            known[:] = [*known[-_MOST_CELLS:], new]
            has_changed = True
    return has_changed


def note_notebook(record: KernelRecord, notebook: Notebook) -> bool:
    """Like `note_cell`, for all cells of a file."""
    before = record.cell_ids, record.sources
    sources = [each for each in record.sources if each != _digest("")]
    record.cell_ids = _extended(record.cell_ids, notebook.cell_ids)
    record.sources = _extended(sources, notebook.sources) or [_digest("")]
    return (record.cell_ids, record.sources) != before


def _extended(known: list[str], present: set[str]) -> list[str]:
    earlier = [each for each in known if each not in present]
    return [*earlier[-_MOST_CELLS:], *sorted(present)]


def note_shell_command(record: KernelRecord, request: Message) -> bool:
    """Like `note_cell`, for the first request of a command. The record follows the edits of its file."""
    notebook = Notebook.read(record.notebook or "")
    runs_its_cells = request.read("header").get(FIELD) is not None
    # A command may name a kernel by its id, although another notebook now has that kernel's path.
    is_own = runs_its_cells or not record.sources or notebook.owns(record) or notebook.is_edit_of(record)
    return is_own and note_notebook(record, notebook)


def path_from_server() -> str | None:
    """Return the notebook for which Jupyter Server has started this process."""
    name = os.environ.get("JPY_SESSION_NAME")
    if name and _is_being_exported(name):
        return None
    # The parent alone is not enough, since `setproctitle` overwrites the environment that others can read.
    with tree.UNLESS_UNREADABLE:
        for ancestor in tree.ancestors():
            if ancestor.environ().get("JPY_SESSION_NAME") == name:
                return None  # a program that runs within that notebook has passed the variable on
    # The kernel starts in the notebook's directory. Some servers give a path relative to their own.
    return os.path.realpath(name if Path(name).is_absolute() else Path(name).name) if name else None


def _is_being_exported(path: str) -> bool:
    """Return whether nbconvert has started this process, from its command or from a script.

    It names the notebook just as Jupyter Server does. Unlike a server, it keeps the file open while the cells
    run (``Exporter.from_filename``), and has no file in Jupyter's runtime directory.
    """
    with contextlib.suppress(ValueError), tree.UNLESS_UNREADABLE:
        launcher = psutil.Process(int(os.environ.get("JPY_PARENT_PID") or os.getppid()))
        if not Path(jupyter_runtime_dir(), f"jpserver-{launcher.pid}.json").exists():
            return os.path.realpath(path) in tree.files_open_in([launcher])
    return False


def is_of_program(request: Message) -> bool:
    """Return whether a request comes from a program, such as nbclient or a coding agent."""
    return "cellId" not in request.read("metadata") and not request.content.get("allow_stdin")


# Let notebooks and shells share a kernel, which only one relay can have at a time. A command in a shell uses
# the relay that has the kernel. If there is none, the command starts a `ShellRelay`, which gives way to any
# notebook. Whoever holds the lock of a record on behalf of a shell also holds the *shell lock*, so a notebook
# can tell a kernel that it may ask for from one that another notebook has.


def relay_link(record: KernelRecord) -> Path:
    """Return the symbolic link to the connection file of the relay that has a kernel."""
    return kernels_folder() / f"{record.id}.relay"


def wanted_mark(record: KernelRecord) -> Path:
    """Return the file that asks a `ShellRelay` to leave."""
    return kernels_folder() / f"{record.id}.wanted"


def publish(record: KernelRecord, connection_file: Path | None) -> None:
    """Set or remove the `relay_link`. On a full disk, the notebook works without it."""
    with contextlib.suppress(OSError):
        relay_link(record).unlink(missing_ok=True)
        if connection_file is not None:
            relay_link(record).symlink_to(connection_file.absolute())


def shell_lock(record: KernelRecord) -> BinaryIO | None:
    """Hold the shell lock until the returned file is closed. Return None if another process has it."""
    file = (kernels_folder() / f"{record.id}.shell").open("ab")
    if not try_lock(file.fileno(), if_unsupported=True):
        file.close()
        return None
    return file


def is_open(record: KernelRecord) -> bool:
    """Return whether the relay of a notebook has a kernel."""
    with shell_lock(record) or contextlib.nullcontext() as file:
        return file is not None and record.is_attached


def take(record: KernelRecord) -> BinaryIO | None:
    """Like `KernelRecord.lock`, but wait until a shell's relay has left, and read what that has recorded."""
    deadline = time.monotonic() + _HANDOVER_SECONDS
    while (file := shell_lock(record)) is None and time.monotonic() < deadline:
        wanted_mark(record).touch()
        time.sleep(0.02)
    with file or contextlib.nullcontext():
        lock = record.lock()
    stored = next((each for each in all_records() if each.id == record.id), record)
    vars(record).update(vars(stored), notebook=record.notebook)
    return lock
