"""The kernel's part in giving each job of a sweep its own files. See `lakeshore.shipping.own_folders`."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from IPython.core.error import UsageError

from lakeshore import settings
from lakeshore.analysis.parsing import parse_source
from lakeshore.cell_jobs.client.submission import Prepared
from lakeshore.operations.members import Members
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.shipping.own_folders.baseline import take
from lakeshore.shipping.own_folders.callers import with_functions
from lakeshore.shipping.own_folders.intentions import only_inserts
from lakeshore.shipping.own_folders.layout import Area, discard
from lakeshore.shipping.own_folders.running import FolderOption
from lakeshore.tracking.accesses import unobserved
from lakeshore.wire.job_config import JobConfig


@contextlib.contextmanager
def baseline(
    plane: Plane,
    cell: Prepared,
    namespace: dict[str, Any],
    members: Members,
    notes: list[str],
) -> Iterator[JobConfig]:
    """Keep the directory as it is for the jobs that the block submits. Yield their further options."""
    store = capabilities(plane).path
    option = FolderOption(area=None, store=None if store is None else str(store))
    if tree := parse_source(cell.code.text):
        option["only_inserts"] = only_inserts(with_functions(tree, namespace), if_exists=False)
    with contextlib.ExitStack() as undo:
        # Otherwise the first job takes the baseline, on its machine and after the jobs that it waits for.
        if store is not None and os.name == "posix" and not (cell.after or cell.after_any):
            try:
                with unobserved():
                    area = Area.of(Path.cwd(), settings.read().home)
                    undo.callback(discard, area.baseline(members.first))
                    ids = members.reused + members.ids()
                    notes += take(area, members.first, Path.cwd(), ids, option["store"]).notes()
            except OSError as error:
                raise UsageError(
                    f"the sweep could not keep the present state of its directory: {error}. Check that the "
                    "disk has space."
                ) from None
            option["area"] = str(area.path)
        yield {"own_folder": option}
        undo.pop_all()
