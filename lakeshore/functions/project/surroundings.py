"""The settings and environment variables that a call gets from its notebook.

This module has their stored form. `lakeshore.cells.call_settings` reads and applies them.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, TypedDict

from lakeshore.base import hooks
from lakeshore.base.patching import Assigned
from lakeshore.planes.contract import Plane
from lakeshore.wire.content import Label, Split
from lakeshore.wire.large import Source

Note = Callable[[str], object]

_INLINE_BYTES: Final = 4096
"""A larger part is stored as content, which costs a single submit another transaction."""
_LABEL: Final = Label("the notebook's settings")


class Surroundings(TypedDict):
    """The stored form of `Contents`. A string in place of bytes is the name of content."""

    kernel: str
    cell: int
    variables: bytes | str
    settings: bytes | str
    file: str | None
    is_private: bool


class Contents(NamedTuple):
    """What a notebook gives to a call.

    Attributes
    ----------
    kernel : str
        The result of `this_process` in the notebook.
    cell : int
        The number of the submitting cell.
    variables, settings : bytes
        The packed environment variables, which are empty if there are none, and the packed settings.
    file : str or None
        The name of the private file with the variables that are not stored.
    is_private : bool
        Whether the variables were chosen for a plane that no other user can read.
    """

    kernel: str
    cell: int
    variables: bytes
    settings: bytes
    file: str | None
    is_private: bool

    def __repr__(self) -> str:
        return f"<surroundings of cell {self.cell}>"  # without the values of variables


_of_job: Final[ContextVar[Contents | None]] = ContextVar("lakeshore_surroundings", default=None)
_of_child: Final[list[Contents]] = []
"""Those of the job that has this process to itself. The threads that it starts lack its context."""


def _notebook_shell() -> Any:
    """Return the shell of a kernel, of a terminal with the extension, or of a `run` cell, or else None."""
    with contextlib.suppress(Exception):  # a stub in place of IPython may raise anything
        shell = sys.modules["IPython.core.interactiveshell"].InteractiveShell._instance
        is_of_cell = type(shell).__module__ == "lakeshore.cells.shell"
        if is_of_cell or hasattr(shell, "kernel") or hasattr(shell, "_lakeshore_session"):
            return shell
    return None


def describe(
    *,
    plane: Plane | None,
    split: Split | None,
    batch: dict[Any, Any],
    texts: Callable[[], Iterable[str]],
    allowed: Collection[str] = (),
) -> Surroundings | None:
    """Return the surroundings for a call, or None outside a notebook. A job passes its own on.

    Call this for each job, since it adds the job's content to `split`.

    Parameters
    ----------
    batch : dict
        A cache for calls between which no code of the user runs.
    texts : callable
        Returns the strings in the call's code. It is only called for a shared plane.
    allowed : collection of str
        The variables that ``--env`` names.
    """
    inherited = _of_child[-1] if _of_child else _of_job.get()
    shell = _notebook_shell()
    if plane is None or (inherited is None and shell is None):
        return None
    contents: Contents = hooks.read_surroundings(inherited or shell, plane, batch, texts, allowed)

    def stored(data: bytes) -> bytes | str:
        if len(data) <= _INLINE_BYTES or split is None or not split.is_possible():
            return data
        return split.add(Source.of(data), _LABEL)

    return Surroundings(
        kernel=contents.kernel,
        cell=contents.cell,
        variables=stored(contents.variables),
        settings=stored(contents.settings),
        file=contents.file,
        is_private=contents.is_private,
    )


@contextlib.contextmanager
def applied(
    surroundings: Surroundings | None,
    *,
    open_content: Callable[[str], memoryview],
    note: Note,
    is_automatic: bool,
    is_child: bool,
) -> Iterator[Callable[[], None]]:
    """Give a job its surroundings. Load the call in the block, then call the yielded function, then run it.

    This loads pickles. Unless the job `is_child`, with a process to itself, only its thread is changed.
    """
    if surroundings is None:
        yield lambda: None
        return

    def opened(part: bytes | str) -> bytes:
        return bytes(open_content(part) if isinstance(part, str) else part)

    contents = Contents(
        kernel=surroundings["kernel"],
        cell=surroundings["cell"],
        variables=opened(surroundings["variables"]),
        settings=opened(surroundings["settings"]),
        file=surroundings["file"],
        is_private=surroundings["is_private"],
    )
    applying = hooks.apply_surroundings(contents, note, is_automatic, is_child)
    try:
        if is_child:
            _of_child.append(contents)
        with Assigned(_of_job, contents), applying as finish:
            yield finish
    finally:
        if is_child:
            _of_child.clear()


def note_ignored(surroundings: Surroundings | None, note: Note) -> None:
    """Say that a worker which refuses pickles sets no variables either, since they can make it run code."""
    if surroundings is not None and surroundings["variables"]:
        note(
            "this job lacks the notebook's environment variables and settings, because its worker was "
            "started without --allow-pickled"
        )
