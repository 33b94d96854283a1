"""The environment variables and the imports that a call gets from its notebook. A job passes its own on."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from lakeshore.cells.settings import call_variables as variables
from lakeshore.cells.settings import environment, of_notebook
from lakeshore.cells.settings.environment import Changes, PrivateFiles
from lakeshore.errors import LakeshoreError
from lakeshore.functions.submitter import notebook_shell, of_job
from lakeshore.planes.contract import Plane
from lakeshore.planes.hosted import host_of
from lakeshore.planes.owners import user_of
from lakeshore.planes.place import machine_id
from lakeshore.wire.parcel_calls import Environment

_files: Final[WeakKeyDictionary[Plane, PrivateFiles]] = WeakKeyDictionary()


class _Variables(NamedTuple):
    """The variables that the notebook has set, without and with possible credentials, and all variables."""

    plain: Changes
    private: Changes
    everything: Changes


def _read() -> _Variables:
    light = getattr(getattr(notebook_shell(), "_lakeshore_session", None), "light", None)
    ignored = frozenset([*of_notebook.SET_BY_THE_KERNEL, *getattr(light, "set_by_imports", ())])
    return _variables(ignored, tuple(getattr(os.environ, "_data", os.environ).items()))


@functools.lru_cache(maxsize=1)  # decoding all variables is slow
def _variables(ignored: frozenset[str], state: object) -> _Variables:
    plain, private = of_notebook.split(of_notebook.variables(ignored))
    return _Variables(plain, private, environment.changes({}, of_notebook.SET_BY_THE_KERNEL))


def has_variables() -> bool:
    """Return whether a call from this process gets any variables."""
    if of_job.environment is not None:
        return bool(of_job.environment["variables"])
    return notebook_shell() is not None and bool(_read().plain or _read().private)


def for_calls(plane: Plane, texts: Collection[str], allowed: Collection[str]) -> Environment | None:
    """Return the variables of some calls, or None outside a notebook.

    Where others can read the job, it stores only those that the calls' `texts` name, and those that
    ``--env`` has `allowed`. A server hides the variables of a job with an owner.
    """
    if of_job.environment is not None:
        return _inherited(of_job.environment, plane)
    if (shell := notebook_shell()) is None:
        return None
    found = _read()
    is_shared = bool(found.plain or found.private) and not plane.trusted
    is_public = is_shared and not user_of(plane)
    named = {name for name in found.plain if name in texts or not is_shared}
    if not is_public:  # another account has its own programs and caches
        named |= {name for name in found.plain if not variables.OF_MACHINE.fullmatch(name)}
    stored = {name: found.plain[name] for name in sorted(named)}
    stored |= {name: os.environ.get(name) for name in allowed}
    rest = {name: value for name, value in (found.plain | found.private).items() if name not in stored}
    withheld = sorted(name for name, value in rest.items() if value is not None)
    if is_shared:
        readable = named if is_public else ()
        _announce(shell.execution_count, frozenset(readable).difference(allowed), tuple(withheld))
    is_hosted = host_of(plane).placement() is not None
    sent = variables.Variables(stored, withheld, list(allowed), None if is_hosted else machine_id())
    file = None if is_hosted else private_file(plane, rest, found.everything)
    return Environment(variables=sent.packed(), file=file, is_private=bool(found.plain) and not is_public)


def file_of_variables(plane: Plane) -> str | None:
    """Return the name of a private file with all variables that a call would now get, if it needs one."""
    found = _read()
    return private_file(plane, found.plain | found.private, found.everything)


def private_file(plane: Plane, private: Changes, everything: Changes | None) -> str | None:
    """Return the name of a file for workers on this machine, or None if they need none."""
    # The job names the variables that it lacks. A plane of a third party may not be a weak key.
    with contextlib.suppress(OSError, LakeshoreError, TypeError):
        if plane not in _files:
            _files[plane] = PrivateFiles(plane)
        return _files[plane].write(private, everything) if private or everything else None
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


def _inherited(own: Environment, plane: Plane) -> Environment:
    """Return a job's variables for a call that it submits, perhaps to a plane with more readers."""
    if not own["is_private"] or plane.trusted or user_of(plane):
        return own
    sent = variables.unpacked(own["variables"])
    stored = {name: sent.stored[name] for name in sent.allowed}
    sent = sent._replace(stored=stored, withheld=sorted({*sent.withheld, *sent.stored}.difference(stored)))
    return Environment(variables=sent.packed(), file=own["file"], is_private=False)


def digest() -> bytes:
    """Return a digest of the variables that a notebook has set, apart from credentials, or b"" for none."""
    plain = _read().plain
    return environment.slow_digest("variables", ascii(plain)) if plain else b""


def imports(light: Any, namespace: Mapping[str, Any]) -> list[str]:
    """Return the imports that a job repeats, since they may register or configure something."""
    recorded = [*of_job.imports, *getattr(light, "imports", ())]
    return of_notebook.imports(recorded, list(namespace.values()))
