"""Find the files that a lost attempt may have changed, including those of C code and other programs.

Only their times are compared, after the crash. This costs a healthy cell nothing, but it also finds the
changes of other processes. It is therefore a reason to stop or to warn, and never one to undo anything.
"""

from __future__ import annotations

import contextlib
import os
import re
from typing import Any, Final

from lakeshore.analysis import bytecode
from lakeshore.cells.inferred_inputs import infer_inputs
from lakeshore.cells.request import Cell
from lakeshore.cells.resume.files import paths
from lakeshore.cells.resume.process.user_code import UserCode
from lakeshore.tracking import accesses, stamps
from lakeshore.tracking.places import Listing, walk

_WRITING_CALLS: Final = frozenset({"commit", "to_sql", "write_database", "insert_one", "insert_many"})
_WRITING_SQL: Final = re.compile(r"(?i)\s*(insert\s+(\w+\s+){0,2}into|update\s+\S+\s+set|delete\s+from)\s")
_SEARCH_SECONDS: Final = 10.0
_WITHOUT_DATA: Final = (".py", "-shm")
"""Users edit their modules while a cell runs, and merely reading a database changes its shared memory."""


@accesses.unobserved()
def changed_since(since: float, cell: Cell, namespace: dict[str, Any]) -> set[str]:
    """Search the project, the open files, and the places that the cell and the variables name.

    The result includes the directories that could not be searched in time.
    """
    inferred = infer_inputs(cell, namespace)
    places = inferred.places
    named = places.files | accesses.named_in(inferred.texts)
    for descriptor in stamps.open_files().values():
        with contextlib.suppress(OSError):  # it is not a file
            named.add(paths.path_of(descriptor))
    with_logs = (path + suffix for path in named for suffix in ("", "-wal", ".wal"))
    changed = {path for path in with_logs if _has_new_data(path, since)}

    def visit(folder: str, listing: Listing) -> None:
        files = (f"{folder}{os.sep}{name}" for name in listing.files)
        changed.update(path for path in files if _has_new_data(path, since))

    skipped = walk([places.project, *sorted(places.folders)], places, visit, seconds=_SEARCH_SECONDS)
    found = filter(places.includes, changed.union(skipped))
    return {paths.target_of(path.removesuffix("-wal").removesuffix(".wal")) for path in found}


def may_write_database(code: UserCode) -> bool:
    """Return whether code has a call or an SQL statement that changes a database, which may have no file."""
    texts = (text for each in code.codes for text in bytecode.string_literals(each.code))
    return bool(code.identifiers & _WRITING_CALLS) or any(map(_WRITING_SQL.match, texts))


def _has_new_data(path: str, since: float) -> bool:
    try:
        found = os.stat(path)  # noqa: PTH116 - a data set may have millions of files
    except OSError:
        return False
    # A file that was sent from another machine has the modification time of that machine's clock.
    is_new = min(found.st_mtime_ns, found.st_ctime_ns) > since * 1e9 - paths.CLOCK_NS
    return is_new and found.st_size > 0 and not path.endswith(_WITHOUT_DATA)
