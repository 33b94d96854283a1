"""What all jobs of a batch share. Stored jobs have this format, so a later field must be optional."""

from __future__ import annotations

from typing import Any, NamedTuple, TypedDict


class StoredRecord(NamedTuple):
    """One value of the parcel. Stored as a list.

    Attributes
    ----------
    index, first : int
        Its place in the parcel, and the number of its first object. A job skips the records of other calls.
    fields, parts : list
        Its `Record`, and its pickle with the buffers.
    generators : list of int
        The numbers of its random generators.
    is_shared : bool
        Whether other calls of the batch have it too.
    variables : dict
        The notebook's names for its objects, each with the object's number.
    """

    index: int  # type: ignore[assignment]
    first: int
    fields: list[Any]
    parts: list[Any]
    generators: list[int]
    is_shared: bool
    variables: dict[str, int]


class Head(TypedDict):
    """The records that each job loads, and the submitter's process.

    Attributes
    ----------
    firm : list of str
        The values without which the job must not start. The others were sent on a guess.
    unsent : dict
        For each variable that the function may look up but does not get, the reason.
    lasting : list of str
        The modules whose state a process keeps from job to job, while `state` stays the same.
    state : bytes
        A digest of the submitter and of those modules.
    sources : dict
        The definitions in the parcel, at their lines, by file name.
    main : dict
        The attributes that say where ``__main__`` is.
    imports, pending_imports : list of str
        The modules that the submitter has imported, and its lazy imports.
    import_arguments : dict
        The result of `arguments.of_imports`.
    at : float
        The time of the submission.
    path, n_first
        Its import path without the installed packages, and how many of those entries precede them.
    """

    records: list[list[Any]]
    firm: list[str]
    unsent: dict[str, str]
    lasting: list[str]
    state: bytes
    sources: dict[str, str]
    main: dict[str, Any]
    imports: list[str]
    import_arguments: dict[str, list[str]]
    pending_imports: list[str]
    argv: list[str]
    at: float
    machine: str
    path: list[bytes]
    n_first: int
