"""Run a job on the host of an agent with the modules and files that were sent, and record what it writes."""

from __future__ import annotations

import contextlib
import glob
import linecache
import os
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from importlib.util import decode_source
from pathlib import Path
from typing import Any, Final

from lakeshore import settings, wire
from lakeshore.cells import rebuild
from lakeshore.cells.stored import write_workspace
from lakeshore.planes.place import short_id
from lakeshore.shipping import own_modules
from lakeshore.shipping.copies import Copies
from lakeshore.shipping.neighbours import STATE
from lakeshore.shipping.relocate import relocate
from lakeshore.shipping.shipment import read_manifest
from lakeshore.shipping.written import Snapshot, store_all
from lakeshore.text import some
from lakeshore.tracking.accesses import Access, watching
from lakeshore.tracking.reads import MOST_FILES
from lakeshore.worker.os_process import NOTEBOOK_FOLDERS, process_token
from lakeshore.worker.output import Sink

_COPY_IT: Final = "copy the data to the host, and pass its directory to `connect --cd`"
_NAME_IT: Final = "write its relative path as a string in the cell"


@contextlib.contextmanager
def workspace(
    cfg: Mapping[str, Any], root: Path, sink: Sink, store: Callable[[Path, str], bool]
) -> Iterator[Callable[[object], None]]:
    """Provide a job's files and modules in the working directory. Yield `relocate` for the job's function.

    Parameters
    ----------
    root : Path
        The worker's root directory.
    store : callable
        Stores a file under a key of the job, and returns whether that succeeded.
    """

    def note(text: str) -> None:
        sink.write("stderr", f"lakeshore: {text}\n")

    folder, state = Path.cwd(), root / STATE
    state.mkdir(exist_ok=True)
    rebuild.moved.set((cfg["origin"]["folder"], str(folder)))  # each job has its own context
    manifest = read_manifest(cfg["files"], sink.content.open)
    copies = Copies(state, folder, manifest, is_users=cfg["origin"]["directory"] is not None)
    with copies.placed(sink.content.open, note), _importing(manifest["modules"], folder):
        _note_left(manifest["left"], copies, note)
        write_workspace(sink, {"folder": os.fsencode(folder)})
        accesses, before = _Accesses(copies, folder, manifest), Snapshot(folder)
        try:
            with watching(accesses.note):
                yield lambda fn: relocate(fn, manifest["modules"], cfg["origin"]["folder"], str(folder))
        except Exception as error:
            if _is_missing_file(error):
                note(
                    "the job ran on another machine. If the missing file is beside your notebook, "
                    f"{_NAME_IT}, so that the file is sent with the job. If the file is large, {_COPY_IT}"
                )
            raise
        finally:
            if sink.process == process_token():  # not in a process that the job forked
                accesses.explain(note)
                near = (f"{folder}{os.sep}", f"{(root / NOTEBOOK_FOLDERS).resolve()}{os.sep}")
                changed = before.changed(path for path in accesses.paths if path.startswith(near))
                changed = {path: found for path, found in changed.items() if not copies.is_copy(path)}
                if not copies.is_users and (found := sorted(filter(before.has, accesses.unsent))):
                    names = [os.path.relpath(path, folder) for path in found if not copies.is_copy(path)]
                    write_workspace(sink, {"found": [name for name in names if name.isprintable()]})
                if written := store_all(folder, changed, store):
                    sent = {each.name: manifest["files"].get(each.name, [None])[0] for each in written}
                    sent = {name: content for name, content in sent.items() if content}
                    report = {
                        "written": list(map(list, written)),
                        "sent": sent,
                        "is_shared": copies.is_shared,
                    }
                    write_workspace(sink, report)


class _Accesses:
    """The paths that a job uses, and those among them that may not be what the user expects.

    Attributes
    ----------
    unsent : set of str
        The paths that the job read or checked for, and that were not sent with it.
    """

    def __init__(self, copies: Copies, folder: Path, manifest: Mapping[str, Any]) -> None:
        self.paths = {os.path.normpath(folder / name) for name in manifest["files"]}
        self._copies, self._folder = copies, folder
        self._partial = {os.path.normpath(folder / name) for name in manifest["partial"]}
        if copies.is_users:  # a directory that the user has put there need not match the local one
            self._partial = set(filter(copies.has_created, self._partial))
        self._sent = set(self.paths)
        self.unsent: set[str] = set()
        self._listed: set[str] = set()
        self._foreign: set[str] = set()

    def note(self, access: Access, path: str) -> None:
        if access in ("read", "look", "append") and path not in self._sent and len(self.unsent) < MOST_FILES:
            self.unsent.add(path)
        if access == "read" and path in self._partial:
            self._listed.add(os.path.relpath(path, self._folder))
        if access in ("read", "name", "write", "append") and path not in self.paths:
            if len(self.paths) < MOST_FILES:
                self.paths.add(path)
            if access != "write" and self._copies.is_foreign(path):
                self._foreign.add(os.path.relpath(path, self._folder))

    def explain(self, note: Callable[[str], None]) -> None:
        if self._listed:
            note(
                f"the job listed the directory {some([repr(name) for name in sorted(self._listed)])}, but "
                "only some of its files were sent. To send the files, write a pattern such as 'data/*.csv' "
                f"in the cell. Alternatively, {_COPY_IT}"
            )
        if self._foreign:
            note(
                f"the job read {some(sorted(self._foreign))}, which was sent with another running job and "
                f"may differ from your version. To send a file with this job, {_NAME_IT}"
            )


def _note_left(left: Mapping[str, list[Any]], copies: Copies, note: Callable[[str], None]) -> None:
    """Name the paths that were not sent, unless the host has them."""
    by_reason = defaultdict[str, list[str]](list)
    for name, (why, n_bytes) in left.items():
        path = os.path.abspath(os.path.expanduser(name))  # noqa: PTH100, PTH111 - they raise no error
        found = [path] if os.path.exists(path) else glob.iglob(path, recursive=True)  # noqa: PTH110, PTH207
        if all(map(copies.has_created, found)):
            by_reason[f"was not sent, because {why}. If the job needs it, {_COPY_IT}"].append(name)
        elif n_bytes is not None and Path(path).is_file() and Path(path).stat().st_size != n_bytes:
            by_reason[
                f"on the host differs from your version. Your version was not sent, because {why}"
            ].append(name)
    for text, names in by_reason.items():
        note(f"{some(names)} {text}")


def _is_missing_file(error: BaseException) -> bool:
    causes = (error, error.__cause__, error.__context__)
    texts = ("FileNotFoundError", "No such file or directory")
    return any(isinstance(each, FileNotFoundError) for each in causes) or any(
        text in str(getattr(error, "type", "")) or text in str(error.args[:2]) for text in texts
    )


@contextlib.contextmanager
def _importing(modules: Mapping[str, list[Any]], folder: Path) -> Iterator[None]:
    """Import the modules that were sent as if they were in `folder`, which other jobs share."""
    carried = {
        name: [file and os.path.normpath(folder / file), source] for name, (file, source) in modules.items()
    }
    for file, source in carried.values():
        with contextlib.suppress(SyntaxError, UnicodeError):  # the import reports it
            if file:
                linecache.cache[file] = (len(source), None, decode_source(source).splitlines(True), file)
    path = [str(_unpacked(modules))] if modules else []
    if path:  # for the programs that the job starts; the worker restores its environment after each job
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [*path, os.environ.get("PYTHONPATH")]))
    with own_modules.importing([*path, ""], carried):
        yield


def _unpacked(modules: Mapping[str, list[Any]]) -> Path:
    """Return a directory that contains these versions of the modules."""
    target = settings.read().home / "modules" / short_id(wire.pack(dict(modules)).hex())
    if not target.is_dir():
        target.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
            top = Path(scratch, "modules")
            top.mkdir()
            for name, (file, source) in modules.items():
                if file:
                    place = top.joinpath(*name.split("."))
                    place = (
                        place / "__init__.py" if Path(file).stem == "__init__" else place.with_suffix(".py")
                    )
                    place.parent.mkdir(parents=True, exist_ok=True)
                    place.write_bytes(source)
            with contextlib.suppress(OSError):  # another job has just done the same
                top.rename(target)
    return target
