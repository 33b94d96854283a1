"""Give a cell's job the notebook's version of each editable package.

Such a package stays loaded between cells, and its import may work only once in a process, as with
``logger.remove(0)``. After an edit, the worker therefore replaces the process.
"""

from __future__ import annotations

import contextlib
import linecache
import sys
import time
from collections.abc import Iterator, Mapping

from lakeshore.analysis.editable import adopt, loaded_editable_modules
from lakeshore.base.posix import read_file
from lakeshore.base.text import some
from lakeshore.cells import shell
from lakeshore.errors import TransportError
from lakeshore.functions.project.module_versions import Version, record_versions, recorded_versions, stamp_of
from lakeshore.shipping.manifest import SentModule
from lakeshore.shipping.sent_versions import SentFinder, SentLoader
from lakeshore.worker.children.outdated import OutdatedProcess


@contextlib.contextmanager
def importing_editable(sent: Mapping[str, SentModule], *, is_near: bool, may_leave: bool) -> Iterator[None]:
    """Import these versions of modules during the block, and the other editable ones from their files.

    Parameters
    ----------
    is_near : bool
        Whether this process has the notebook's files.
    may_leave : bool
        Whether a new process could get all that this one holds. Otherwise, edited modules are reloaded.

    Raises
    ------
    OutdatedProcess
        If this process has another version of a module, and `may_leave`.
    """
    versions = recorded_versions()
    outdated = [
        name for name, each in versions.items() if _is_outdated(each, sent.get(name), is_near=is_near)
    ]
    if outdated and may_leave:
        raise OutdatedProcess(
            f"the worker's process has an older version of {some(outdated)}. Run %lakeshore release, and "
            "then the cell again."
        )
    adopt(sent)
    started_at = time.time()
    finder = SentFinder(sent)
    sys.meta_path.insert(0, finder)
    try:
        if outdated:
            _reload({name: versions[name] for name in outdated})
        yield
    finally:
        sys.meta_path.remove(finder)
        record_versions(list(sent))
        record_versions(loaded_editable_modules(), started_at)


def _is_outdated(version: Version, sent: SentModule | None, *, is_near: bool) -> bool:
    if sent is not None:
        return version.source != sent.source
    may_differ_from_file = is_near and isinstance(version.spec.loader, SentLoader)
    if version.stamp == stamp_of(version.file) and not may_differ_from_file:
        return False
    return version.source is None or version.source != read_file(version.file)


def _reload(outdated: Mapping[str, Version]) -> None:
    """Bring the modules of a process that must stay up to date, and say so."""
    why = "the worker's process has values that are not stored, so it cannot be replaced"
    for name, version in outdated.items():
        if not version.file.endswith(".py") or stamp_of(version.file) is None:
            sys.stderr.write(f"lakeshore: {name} keeps its old version, because {why}\n")
            continue
        linecache.cache.pop(version.file, None)
        module = sys.modules[name]
        try:
            shell.reload_in_place(module)
        except Exception as error:
            module.__spec__ = version.spec  # it remains outdated
            raise TransportError(
                f"{name} was edited, and reloading it raised {type(error).__name__}. It was reloaded because "
                f"{why}. To give up these values, run %lakeshore release."
            ) from error
        sys.stderr.write(f"lakeshore: reloaded {name}, because {why}\n")
