"""What a kernel's job is started with, and where the kernel keeps its files."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

KEPT_PREFIX: Final = "kept-"
"""The start of the name of a save that could not be restored whole."""
INCOMING: Final = 1
"""In an order to restore, this stands for `KernelFolder.incoming` in place of the time of a kept save."""
ORIGIN: Final = "origin"
"""The file with the result of `origin_of`, in a directory of saves that have come from another kernel."""
NAMED_VARIABLES: Final = "LAKESHORE_KERNEL_VARIABLES"
"""The variable that lists the names of ``--env`` in a kernel's process."""
_LINK: Final = "elsewhere"


@dataclass(frozen=True, slots=True)
class KernelOptions:
    """The arguments of a kernel's job. They are stored, so a new field needs a default.

    Attributes
    ----------
    folder : str
        The `KernelFolder` on the machine that runs the kernel.
    started_in : str
        The directory in which the front end has started the kernel, on the front end's machine.
    host : str or None
        The name of the host, or None if the kernel runs on the front end's machine without an agent.
    directory : str or None
        The directory of ``--cd``.
    notebook : str or None
        The notebook's path on the front end's machine.
    idle : float or None
        The seconds without work after which the kernel is saved and ended. None means the default.
    has_run : bool
        Whether an earlier job of the kernel has run a cell, so that an empty directory means a loss.
    generation : int
        The `Request.generation` of that cell. Only a later restart makes the loss irrelevant.
    variables : list of str
        The names of ``--env``.
    saves : str or None
        The directory of ``--saves``.
    ignores_case : bool
        Whether the kernel is on a host, and the notebook's directory finds a file under any spelling.
    """

    id: str
    folder: str
    started_in: str
    host: str | None = None
    directory: str | None = None
    notebook: str | None = None
    idle: float | None = None
    has_run: bool = False
    generation: int = 0
    variables: Sequence[str] = ()
    saves: str | None = None
    ignores_case: bool = False


def origin_of(saves: Path) -> str:
    """Return the id of the kernel in which the variables in a directory of saves were first made."""
    try:
        return (saves / ORIGIN).read_text()
    except OSError:
        return KernelFolder(saves.parent).path.name


class KernelFolder:
    """The private directory of one kernel. On a cluster, all nodes share it.

    It is not part of the plane's database, so that a kernel keeps working while that is full or unreachable.
    With ``--saves``, its `link` leads to the saves. `path` may be the parent of any directory of saves.
    """

    def __init__(self, path: Path) -> None:
        self.path = path = path.parent if path.name == _LINK else path
        self.link = path / _LINK
        self.address = path / "address"
        self.inbox = path / "inbox"
        self.journal = path / "journal"
        self.ledger = path / "ledger"

    @property
    def saves_parent(self) -> Path:
        """The directory that contains the directories of saves."""
        return self.link if os.path.lexists(self.link) else self.path

    def saves(self, generation: int) -> Path:
        """Return the directory of the variables that the kernel has had between two restarts."""
        return self.saves_parent / f"saves-{generation}"

    @property
    def incoming(self) -> Path:
        """The directory of a save that is being copied from another kernel."""
        return self.saves(0).with_name("incoming")

    def saves_on_machine(self) -> Iterator[Path]:
        """Yield the directories of saves of this kernel, and of all kernels beside it."""
        for folder in map(KernelFolder, self.path.parent.glob("*/")):
            yield from map(folder.saves, folder.generations())

    def generations(self) -> list[int]:
        """Return the generations that have a directory."""
        return [int(path.name.removeprefix("saves-")) for path in self.saves_parent.glob("saves-*")]

    def kept(self, saved_at: int) -> Path:
        """Return the directory of a save that could not be restored whole."""
        return self.saves_parent / f"{KEPT_PREFIX}{saved_at}"

    def kept_times(self) -> list[int]:
        """Return the times of those saves, the oldest first."""
        return sorted(
            int(path.name.removeprefix(KEPT_PREFIX)) for path in self.saves_parent.glob(f"{KEPT_PREFIX}*")
        )

    def create(self) -> None:
        """Create the directory if it is missing."""
        for each in (self.path.parent, self.path, self.inbox):
            each.mkdir(mode=0o700, parents=True, exist_ok=True)

    def delete(self) -> None:
        """Delete the directory and the saves."""
        for each in (os.path.realpath(self.link), self.path):
            shutil.rmtree(each, ignore_errors=True)
