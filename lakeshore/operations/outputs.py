"""List the variables and the files of a finished job, from what the job recorded. Nothing is unpickled."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from lakeshore.errors import UnpackError
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes.files import job_key
from lakeshore.wire.parcel_records import Kind

LISTED: Final = 200
"""The maximum number of variables, and of files, that are listed."""
_CODE: Final = ("class", "function")


class Variable(NamedTuple):
    """A variable that a cell assigned or changed.

    Attributes
    ----------
    kind : str
        A number's value, or else the type. Empty if the job's worker is too old to record it.
    size_bytes : int or None
        The stored size. None if the variable was not stored, or if only the changes to it were.
    problem : str
        Why the variable was not stored, or an empty string.
    """

    name: str
    kind: str
    size_bytes: int | None
    problem: str = ""


class File(NamedTuple):
    """A file that a job wrote.

    Attributes
    ----------
    size_bytes : int or None
        None for a directory.
    key : str
        Its key in the control plane's storage of job files, or an empty string if it was not uploaded.
    start : int or None
        Where its bytes begin, if that key is a pack of several files.
    """

    name: str
    size_bytes: int | None
    key: str = ""
    start: int | None = None


class Outputs(NamedTuple):
    """The first `LISTED` variables and files of a job, and the number of further ones."""

    variables: tuple[Variable, ...] = ()
    files: tuple[File, ...] = ()
    more_variables: int = 0
    more_files: int = 0


def outputs_in(stored: StoredFacts, *, folder: str, prefix: str) -> Outputs:
    """Read whatever is new in a job's journal, and return its outputs. A damaged journal has none.

    Parameters
    ----------
    folder : str
        The notebook's directory. The names of the files in it are relative.
    prefix : str
        The scope of the job's keys.
    """
    try:
        stored.read()
        variables = _variables(stored)
        files = _files(stored, folder, prefix)
        more_files = max(0, len(files) - LISTED) + int(stored.more_keys)
    except (UnpackError, LookupError, TypeError, ValueError, AttributeError, OverflowError):
        return Outputs()  # any worker can write to the journal
    return Outputs((*variables[:LISTED],), (*files[:LISTED],), max(0, len(variables) - LISTED), more_files)


def _variables(stored: StoredFacts) -> list[Variable]:
    """Return the data by name, followed by the classes and functions. Imported modules are omitted."""
    if stored.ending is None:
        return []
    records = [record for record in stored.records() if Kind.VARIABLE.includes(record.name)]
    sizes = {record.name: _size(record.size_bytes) for record in records}
    kinds = stored.ending.get("descriptions", {})
    refused = stored.ending.get("refused", {})
    variables = [
        Variable(str(name), str(kinds.get(name, "")), sizes.get(name), str(refused.get(name, "")))
        for name in {*sizes, *kinds, *refused}
        if kinds.get(name) != "module"
    ]
    return sorted(variables, key=lambda each: (each.kind in _CODE, each.name.startswith("_"), each.name))


def _files(stored: StoredFacts, folder: str, prefix: str) -> list[File]:
    files = [
        File(path.removeprefix(f"{stored.folder or folder}/"), _size(use.stamp.size_bytes))
        for path, use in stored.uses.items()
        if use.kind == "output" and use.stamp is not None and not use.stamp.is_folder
    ]
    files += [
        File(
            str(each.name),
            _size(each.size_bytes),
            job_key(stored.id, stored.full_key(each.name, prefix)) if each.content else "",
            _size(stored.packed[each.name].start) if each.name in stored.packed else None,
        )
        for each in stored.written
    ]
    files += [
        File(
            key, None if size is None else _size(size), job_key(stored.id, key) if stored.is_uploaded else ""
        )
        for key, size in stored.keys.items()
    ]
    return sorted({file.name: file for file in files}.values(), key=lambda file: file.name)


def _size(value: Any) -> int:
    return max(0, int(value))
