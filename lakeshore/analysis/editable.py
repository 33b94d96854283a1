"""Finds editable packages, including the large or compiled *libraries*, which are not the user's own."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Final

from blake3 import blake3

from lakeshore.analysis import modules
from lakeshore.analysis.modules import code_files_in
from lakeshore.base.file_version import FileVersion

_OUR_WIDGETS: Final = "lakeshore_widgets"

_adopted: set[str] = set()


def adopt(names: Iterable[str]) -> None:
    """Treat the packages of these modules as editable from now on, because they are for a job's submitter."""
    _adopted.update(name.partition(".")[0] for name in names)


def is_editable(name: str) -> bool:
    """Return whether a module belongs to an editable package. It need not be loaded."""
    top = name.partition(".")[0]
    return top in _adopted or bool(roots_of(top))


def is_own_editable(module: object) -> bool:
    """Return whether a loaded module both `is_own` and `is_editable`."""
    name = modules.namespace_of(module).get("__name__")
    return modules.is_own(module) and is_editable(str(name))


def roots_of(top: str) -> tuple[str, ...]:
    """Return the directories or the file of a top-level module if it is editable, and otherwise nothing."""
    if modules.is_standard_or_ours(top) or top == _OUR_WIDGETS or not top.isidentifier():
        return ()
    module = sys.modules.get(top)
    if module is None:
        spec = modules.spec_of(top)
        return () if spec is None else _roots_at(top, modules.location_in(spec))
    return _roots_at(top, modules.location_of(module))


@functools.cache
def _roots_at(top: str, location: modules.Location) -> tuple[str, ...]:
    roots = _editable_among(location.folders or location.places)
    stand_in = ModuleType(top)  # the module itself may be absent or lazy
    vars(stand_in).update(__file__=location.file, __path__=location.folders)
    return roots if roots and modules.is_installed(stand_in) else ()


def _editable_among(places: Iterable[str]) -> tuple[str, ...]:
    paths = (Path(place) for place in places if type(place) is str and place)
    outside = (path for path in paths if modules.PACKAGE_FOLDERS.isdisjoint(path.parts))
    return tuple(str(path) for path in outside if os.path.lexists(path) and not _has_wheels(path.parent))


@functools.cache
def _has_wheels(folder: Path) -> bool:
    return any(folder.glob("*.dist-info/RECORD"))


def loaded_editable_modules() -> list[str]:
    """Return the names of the modules of editable packages that this process has imported."""
    names = [name for name, module in sys.modules.copy().items() if module is not None]
    tops = {name for name in names if "." not in name and is_editable(name)}
    return [name for name in names if name.partition(".")[0] in tops] if tops else []


def version_of(top: str) -> bytes:
    """Return a digest of the code of an editable package, as its files are now."""
    return blake3(b"".join(sorted(_digests_in(top)))).digest(16)


def _digests_in(top: str) -> Iterator[bytes]:
    for root in roots_of(top):
        for file in code_files_in(root):
            with contextlib.suppress(OSError):  # an editor has just removed it
                status = Path(file).stat()
                yield os.fsencode(file[len(root) :]) + _digest_of(file, FileVersion.of(status))


@functools.cache
def _digest_of(file: str, version: FileVersion) -> bytes:
    if not file.endswith(".py"):  # an extension module may be huge
        return str(version.portable).encode()
    return blake3(Path(file).read_bytes()).digest(16)
