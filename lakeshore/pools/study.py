"""Records the files that a study task reads on the worker, and checks them before its result is reused."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from typing import Any

from lakeshore.context import active_context, current
from lakeshore.planes.place import machine_id, working_folder
from lakeshore.pools.identity import Identity, variables_named
from lakeshore.shipping import own_modules
from lakeshore.tracking import accesses, reads


def _process() -> list[Any]:
    return [machine_id(), os.getpid()]


def instructions(identity: Identity) -> dict[str, Any]:
    """Return what `recording` needs on the worker."""
    return {
        "files": list(map(os.fsencode, identity.files)),
        "modules": identity.modules,
        "variables": identity.variables,
        "process": _process(),
        "folder": working_folder(),
    }


@contextlib.contextmanager
def recording(given: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Run a task with the modules that its digest covers, and record the files that it reads."""
    stamps: dict[str, Any] = {}
    record: dict[str, Any] = {"folder": given["folder"]}
    watcher, job = reads.Reads(stamps.update, map(os.fsdecode, given["files"])), current().invocation_id

    def note(access: accesses.Access, path: str) -> None:
        context = active_context()  # other threads in this process belong to the caller or to other jobs
        if context is not None and context.invocation_id == job:
            watcher.note(access, path)

    accesses.report_looks()
    record["has_variables"] = variables_named(given["variables"]) == given["variables"]
    carried = {} if given["process"] == _process() else given["modules"]
    with _importing(carried) if carried else contextlib.nullcontext(), accesses.watching(note):
        yield record
    stamps |= watcher.rest()
    record["read"] = [[os.fsencode(path), stamp] for path, stamp in stamps.items() if type(stamp) is list]


@contextlib.contextmanager
def _importing(carried: dict[str, list[Any]]) -> Iterator[None]:
    """Import from these sources inside the block, even if this worker has imported an earlier version."""
    earlier = {name: sys.modules.pop(name) for name in carried if name in sys.modules}
    try:
        with own_modules.importing([], carried):
            yield
    finally:
        sys.modules.update(earlier)


def is_current(record: dict[str, Any], checked: dict[Any, bool]) -> bool:
    """Return whether a task ran with the current environment variables and its input files are unchanged.

    `checked` caches the result for each file, for the tasks of one call of `Parallel`.
    """
    if not record["has_variables"]:
        return False
    if record["read"] and record["folder"] != working_folder():  # a relative path may mean another file
        return False
    for name, stamp in record["read"]:
        path, key = os.fsdecode(name), (name, *stamp)
        if key not in checked:
            checked[key] = path != reads.TOO_MANY and not accesses.has_changed(path, stamp)
        if not checked[key]:
            return False
    return True
