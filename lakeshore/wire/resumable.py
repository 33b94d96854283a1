"""How an envelope says that its call continues from snapshots.

The function gets a ``kind`` of its own, and `Resume` says how to load it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, TypedDict

KIND: Final = "call that resumes"


class Resume(TypedDict):
    """The value of ``fn["resume"]``.

    Attributes
    ----------
    kind : str
        The ``kind`` of the function itself.
    every : float or None
        The submitter's LAKESHORE_SNAPSHOT_EVERY, in seconds. None leaves the interval to the worker.
    sources : dict
        For each file name in the code of the pickled functions, a text that compiles to those functions.
    store : list of str
        The prefixes of the paths of the plane's store, which may be in the job's directory.
    """

    kind: str
    every: float | None
    sources: dict[str, str]
    store: list[str]


def resuming(fn: Mapping[str, Any], resume: Resume) -> dict[str, Any]:
    """Return the `fn` of an envelope whose call resumes."""
    return {**fn, "kind": KIND, "resume": resume}


def resumes(fn: Mapping[str, Any]) -> bool:
    """Return whether an envelope's `fn` is a result of `resuming`."""
    return fn.get("kind") == KIND


def to_load(fn: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return any `fn` with the ``kind`` that says how to load its function."""
    resume = fn.get("resume")
    return {**fn, "kind": resume.get("kind")} if type(resume) is dict else fn
