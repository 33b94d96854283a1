"""Tells which job's modules the running code must see, without importing the loader."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from types import FrameType, ModuleType
from typing import Any, Final, Protocol

from lakeshore.analysis import stores
from lakeshore.functions.project.record import Bundle, Project


class JobsModule(ModuleType):
    """The base of the classes that a module may have while a job runs."""

    __slots__ = ()


class Job(Protocol):
    """The part of `job_modules.JobModules` that picklers and modules use. That class documents it."""

    token: str
    is_open: bool
    project: Project
    bundle: Bundle
    modules: dict[str, ModuleType]
    copies: set[str]
    changes: dict[str, dict[str, Any]]

    def copy(self, name: str, first: Mapping[str, Any]) -> ModuleType:
        """Return the copy of a module."""

    def replaced(self, module: str, path: str) -> object:
        """Return the imported value of a place that `changes` has assigned."""

    def begin(self) -> None:
        """Finish the modules, once a call has been unpickled."""

    def complete(self, name: str, attribute: str) -> None:
        """Give a copy a global that was not sent, if its original may have it."""

    def note_import(self, name: str) -> None:
        """React to an import of a name that `sys.modules` already has."""

    def version_of(self, name: str, attribute: str) -> ModuleType | None:
        """Return the job's own version of a module, which is asked for an attribute."""

    def load_missing(self, pickled: bytes) -> Any:
        """Load a pickle into the copies, whose present globals stay."""

    def hidden(self) -> AbstractContextManager[None]:
        """Return a context in which `sys.modules` does not lead to the copies."""


on_thread: Final[ContextVar[Job | None]] = ContextVar("lakeshore_modules", default=None)
"""The job of this context, in a process that it shares."""
of_process: Job | None = None
"""The job that has this process to itself."""
takes_snapshots = False
"""Whether that job's variables are pickled for its next attempt, which will have the same copies."""


def current() -> Job | None:
    """Return the job that the calling code belongs to. A thread that outlives its job has none."""
    job = on_thread.get()
    return job if job is not None and job.is_open else of_process


def is_copy(name: object) -> bool:
    """Return whether the running job has a copy of a module, which no other process can import."""
    job = current()
    return job is not None and name in job.copies


def is_named_copy(name: object) -> bool:
    """Return whether the pickles of variables refer to the definitions in a copy by their names."""
    return takes_snapshots and name != "__main__" and is_copy(name)


def is_importing(frame: FrameType) -> bool:
    """Return whether a frame is in an import, as opposed to a search through `sys.modules`."""
    return frame.f_code.co_name == "_find_and_load" or stores.is_at_import(frame)
