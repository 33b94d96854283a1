"""Read the surroundings of a call in its notebook.

A loop may change a setting between two submits, so each batch reads them all. Only changes are packed again.
"""

from __future__ import annotations

import contextlib
import functools
import os
import pickle
import sys
import threading
from collections.abc import Callable, Collection, Iterable
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from lakeshore.base.integrations import libraries
from lakeshore.base.processes.identity import this_process
from lakeshore.cells.call_settings import log_handlers, steps, values, variables, warning_filters
from lakeshore.cells.call_settings.own_classes import ConfigurationPickler
from lakeshore.cells.call_settings.private_file import PrivateFiles
from lakeshore.cells.call_settings.records import Settings, Value, has_code, small_pickle
from lakeshore.cells.settings import environment, of_notebook, unread
from lakeshore.cells.settings.configurations import CONFIGURATIONS
from lakeshore.cells.settings.environment import Changes
from lakeshore.errors import LakeshoreError
from lakeshore.functions.pickler import Pickler
from lakeshore.functions.project.surroundings import Contents
from lakeshore.planes.contract import Plane
from lakeshore.planes.hosted import host_of
from lakeshore.planes.owners import user_of
from lakeshore.planes.place import machine_id


class _Environment(NamedTuple):
    """The variables that the notebook has set, without and with possible credentials, and all variables."""

    plain: Changes
    private: Changes
    everything: Changes


class _Notebook:
    """Reads one shell, and remembers what it has packed."""

    def __init__(self, shell: Any) -> None:
        self._shell = shell
        self._environment: tuple[object, _Environment] | None = None
        self._imports: tuple[object, tuple[str, ...]] = (None, ())
        self._settings: tuple[Settings, bytes] | None = None
        self._pickles: dict[str, tuple[bytes, bytes]] = {}

    @property
    def _record(self) -> Any:
        """What the extension has recorded, or None if it is not loaded."""
        session = vars(self._shell).get("_lakeshore_session")
        return None if session is None else session.light

    def environment(self) -> _Environment:
        ignored = {*of_notebook.SET_BY_THE_KERNEL, *getattr(self._record, "set_by_imports", ())}
        key = ignored, dict(getattr(os.environ, "_data", os.environ))  # decoding them all is slow
        known = self._environment
        if known is None or known[0] != key:
            plain, private = of_notebook.split(of_notebook.variables(ignored))
            everything = environment.changes({}, of_notebook.SET_BY_THE_KERNEL)
            known = self._environment = key, _Environment(plain, private, everything)
        return known[1]

    def settings(self) -> bytes:
        known = self._settings
        # joblib submits its later tasks from this thread, which lacks the settings of the caller's thread.
        if known is not None and threading.current_thread().name == "lakeshore-futures":
            return known[1]
        found = Settings(sys.implementation.cache_tag, self._values(), [], [], [], [])
        with unread.reading("set-up of libraries"):
            found.steps.extend(steps.of_imports(self._imported()))
            found.steps.extend(steps.of_set_up())
        with unread.reading("logging set-up"):
            found.loggers.extend(log_handlers.read())
        with unread.reading("warning filters"):
            found.filters.extend(warning_filters.read())
        found.notes.extend(unread.take_notes("notebook", "job"))
        if known is None or known[0] != found:
            known = self._settings = found, _packed(found)
        return known[1]

    def _imported(self) -> tuple[str, ...]:
        recorded = list(getattr(self._record, "imports", ()))
        key = self._shell.execution_count, len(sys.modules), recorded
        if self._imports[0] != key:
            self._imports = key, tuple(of_notebook.imports(recorded, list(self._shell.user_ns.values())))
        return self._imports[1]

    def _values(self) -> list[Value]:
        found = []
        for home in values.modules():
            module = libraries.loaded(home)
            if module is None:
                continue
            for name, setting in values.of_module(home).items():
                with unread.reading(name):
                    found.append(Value(name, home, self._pickled(name, home, setting.get(module))))
        return found

    def _pickled(self, name: str, home: str, value: object) -> bytes:
        """Pickle a value, unless Python's much faster pickler shows that it is unchanged."""
        try:
            quick = pickle.dumps(value)
        except Exception:  # noqa: BLE001 - a user's object may raise anything
            quick = b""
        before, pickled = self._pickles.get(name, (b"", b""))
        if not quick or quick != before or has_code(pickled):
            is_configuration = name in CONFIGURATIONS.for_module(home)
            pickled = small_pickle(value, ConfigurationPickler if is_configuration else Pickler)
            self._pickles[name] = quick, pickled
        return pickled


def _packed(settings: Settings) -> bytes:
    with unread.reading("set-up of logging and warnings"):  # their attributes may have any value
        return settings.packed()
    return settings._replace(loggers=[], filters=[], notes=unread.take_notes("notebook", "job")).packed()


_notebook_of: Final = functools.lru_cache(maxsize=1)(_Notebook)
_trusted_in: Final[WeakKeyDictionary[Plane, int]] = WeakKeyDictionary()
_files: Final[WeakKeyDictionary[Plane, PrivateFiles]] = WeakKeyDictionary()


def read(
    source: Any,
    plane: Plane,
    batch: dict[Any, Any],
    texts: Callable[[], Iterable[str]],
    allowed: Collection[str],
) -> Contents:
    """Return the surroundings of a call. `source` is a shell, or the surroundings of the submitting job."""
    if isinstance(source, Contents):
        return _inherited(source, plane)
    if _Notebook not in batch:
        notebook = _notebook_of(source)
        batch[_Notebook] = notebook.environment(), notebook.settings()
    found, settings = batch[_Notebook]
    cell = int(source.execution_count)
    is_shared = bool(found.plain or found.private) and _is_shared(plane, cell)
    named = found.plain.keys() & texts() if is_shared and found.plain else found.plain
    key = _Environment, frozenset(named), tuple(allowed)
    if key not in batch:
        stored = {name: found.plain[name] for name in sorted(named)}
        stored |= {name: os.environ.get(name) for name in allowed}
        rest = {name: value for name, value in (found.plain | found.private).items() if name not in stored}
        withheld = sorted(name for name, value in rest.items() if value is not None)
        if is_shared:
            readable = () if user_of(plane) else named  # a server hides the variables of a job with an owner
            _announce(cell, frozenset(readable).difference(allowed), tuple(withheld))
        is_hosted = host_of(plane).placement() is not None
        sent = variables.Variables(stored, withheld, list(allowed), None if is_hosted else machine_id())
        file = None if is_hosted else _file_with(plane, rest, found.everything)
        is_private = bool(found.plain) and not is_shared
        batch[key] = Contents(this_process(), cell, sent.packed(), settings, file, is_private)
    contents: Contents = batch[key]
    return contents


def file_of_variables(shell: Any, plane: Plane) -> str | None:
    """Return the name of a private file with all variables that a call would now get, if it needs one."""
    found = _notebook_of(shell).environment()
    return _file_with(plane, found.plain | found.private, found.everything)


def _is_shared(plane: Plane, cell: int) -> bool:
    """Ask a plane once in each cell, since one in a file examines all directories above it."""
    with contextlib.suppress(TypeError):  # a plane of a third party may not be a weak key
        if _trusted_in.get(plane) != cell and plane.trusted:
            _trusted_in[plane] = cell
        return _trusted_in.get(plane) != cell
    return not plane.trusted


def _file_with(plane: Plane, private: Changes, everything: Changes) -> str | None:
    # The job names the variables that it lacks. A plane of a third party may not be a weak key.
    with contextlib.suppress(OSError, LakeshoreError, TypeError):
        if plane not in _files:
            _files[plane] = PrivateFiles(plane)
        return _files[plane].write(private, everything)
    return None


@functools.lru_cache(maxsize=16)
def _announce(cell: int, stored: frozenset[str], withheld: tuple[str, ...]) -> None:
    """Say once in each cell which variables a shared plane gets."""
    if stored:
        sys.stdout.write(f"lakeshore: {of_notebook.stored_note(stored)}\n")
    if withheld:
        sys.stdout.write(
            "lakeshore: this plane is shared, so these environment variables are not stored with the job: "
            f"{', '.join(withheld)}. {variables.advice(list(withheld))}\n"
        )


def _inherited(contents: Contents, plane: Plane) -> Contents:
    """Return a job's surroundings for a call that it submits, perhaps to a plane with more readers."""
    if not contents.is_private or plane.trusted:
        return contents
    sent = variables.unpacked(contents.variables)
    stored = {name: sent.stored[name] for name in sent.allowed}
    sent = sent._replace(stored=stored, withheld=sorted({*sent.withheld, *sent.stored}.difference(stored)))
    return contents._replace(variables=sent.packed(), is_private=False)


def variables_digest(shell: Any) -> bytes:
    """Return a digest of the variables that a notebook has set, apart from credentials, or b"" for none."""
    plain = _notebook_of(shell).environment().plain
    return environment.slow_digest("variables", ascii(plain)) if plain else b""
