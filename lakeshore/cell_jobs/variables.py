"""`%lakeshore load`: load the variables of a submitted cell into the notebook, with the user's consent."""

from __future__ import annotations

import enum
import importlib
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import PurePath
from typing import Any, Final

from lakeshore.analysis import parts
from lakeshore.analysis.modules import is_users_module
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.search import DEFINITIONS, Search
from lakeshore.base.integrations.facts import Role
from lakeshore.base.integrations.registry import facts_of, has_role, package_of
from lakeshore.base.patching import tolerating
from lakeshore.base.short_ids import shorten_ids
from lakeshore.cell_jobs.client.apply_result import REPLACED
from lakeshore.cell_jobs.client.background_load import BackgroundLoad
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.held.placeholder import Placeholder
from lakeshore.cells.consent import consent_file, give_consent, has_consent
from lakeshore.cells.ending import variables_in
from lakeshore.cells.load import load
from lakeshore.cells.pickling.input_digests import input_digest
from lakeshore.cells.reachable import parts_of
from lakeshore.errors import PickleRefused
from lakeshore.notebook.notes import listed
from lakeshore.notebook.panels.surface import can_ask
from lakeshore.planes.contract import Plane
from lakeshore.shipping.standby import source_of

_MOST_OBJECTS: Final = 100_000
"""Roughly how many objects each search examines, in all of its variables together."""
_FEWEST_OBJECTS: Final = 100
"""How many it examines in each variable, however many variables there are."""
_MOST_STEPS: Final = 20_000
_MOST_ITEMS: Final = 500
_VALUES: Final = (*ATOMS, *DEFINITIONS, tuple, frozenset, enum.Enum, PurePath, Placeholder)


def require_consent(shell: Any, plane: Plane, id: str | None = None, *, is_given: bool) -> None:
    """Check that variables may be loaded from a plane. If others can write to the plane, ask the user once.

    If `id` is given, the check applies to the variables of that job, which have already been read.

    Raises
    ------
    PickleRefused
        If the user declines or cannot be asked.
    """
    if has_consent(plane, id):
        return
    risk = (
        f"other users can write to {plane!r}, so loading variables from it could run their code in this "
        "kernel"
    )
    if not is_given and can_ask(shell):
        is_given = input(f"lakeshore: {risk}. Allow this from now on? [y/N] ").strip().lower() in ("y", "yes")
    if not is_given:
        raise PickleRefused(
            f"{risk}. If you trust those users, add --allow-pickled. Your choice is saved in "
            f"{consent_file()}, so you need to pass the option only once."
        )
    give_consent(plane)


def load_into(
    shell: Any,
    plane: Plane,
    id: str,
    check_trust: Callable[[], None],
    names: Collection[str] = (),
    *,
    now: bool,
) -> list[str]:
    """Assign a job's variables (all, or only `names`) in the notebook, and return the lines to print."""
    # Every `run` cell imports this module, but few of them load another job.
    from lakeshore.cell_jobs.client.overwritten import overwritten_notes
    from lakeshore.cell_jobs.fetch import load_files
    from lakeshore.cell_jobs.sweeps.loading import adopted_values

    of_files = load_files(plane, id, check_trust, is_wanted=not names)  # first, as a variable may open one
    if names:
        return _load_variables(shell, plane, id, check_trust, names, now=now) + of_files
    with adopted_values(shell.user_ns, plane, id) as adopted:
        lines = _load_variables(shell, plane, id, check_trust, names, now=now) + adopted
    return lines + of_files + overwritten_notes(plane, id)


def _load_variables(
    shell: Any, plane: Plane, id: str, check_trust: Callable[[], None], names: Collection[str], *, now: bool
) -> list[str]:
    namespace = shell.user_ns
    background = BackgroundLoad.of(shell, plane, id)
    if background is not None and not names:
        lines = background.in_place(check_trust)
        if lines is not None:
            return lines
    loaded = load(plane, id, names, namespace, check_trust, now=now)
    if background is not None:
        background.find_edited(loaded.values)
    replaced = {
        name: namespace[name]
        for name, value in loaded.values.items()
        if namespace.get(name, value) is not value
    }
    for name, value in loaded.values.items():
        module, _, attribute = name.rpartition(".")  # a job may have stored the global of a module
        (vars(importlib.import_module(module)) if module else namespace)[attribute] = value
    session_of(shell).light.note_assigned(loaded.values)
    line = f"loaded {listed(loaded.values) or 'no variables'} from job {id}"
    if loaded.snapshot is not None:
        line += f", as of its {loaded.snapshot}"
    jobs = session_of(shell).jobs
    if loaded.snapshot is not None or jobs.is_detached(id):
        jobs.note_loaded(id, {name: input_digest(value, namespace) for name, value in loaded.values.items()})
    lines = [line, *loaded.notes]
    if left := loaded.left_globals:
        lines.append(
            f"the job also has its own copy of the notebook's {listed(left)}. To load a copy, name it: "
            f"%lakeshore load {shorten_ids(id)} {left[0]} --now"
        )
    if background is not None:
        lines += background.finish(loaded.values, is_whole=not names)
    lines += [f"`{name}` is not available: {why}" for name, why in loaded.missing.items()]
    with tolerating("find the variables that a load has separated"):
        lines += separation_notes(replaced, loaded.values, namespace)
    return lines


def load_on_click(shell: Any, plane: Plane, id: str) -> list[str]:
    """Load all variables of a job for a button, and return the lines to display, which may be an error."""

    def check_trust() -> None:
        if not has_consent(plane, id):
            raise PickleRefused(
                "other users can write to this store or control plane, so loading the job's variables could "
                "run their code in this kernel. If you trust those users, run "
                f"`%lakeshore load {shorten_ids(id)} --allow-pickled`"
            )

    from lakeshore.cell_jobs.fetch import bring_back_all  # see `load_into`

    try:
        # A front end may deliver a click in another thread, which must not update objects that a cell uses.
        if session_of(shell).light.is_in_statement and BackgroundLoad.of(shell, plane, id) is not None:
            return ["not loaded, because a cell is running. Click again when it has finished"]
        notes = [] if source_of(plane) is None else bring_back_all(plane, [id])
        return load_into(shell, plane, id, check_trust, now=True) + notes
    except PickleRefused as error:
        return [f"not loaded: {error}"]
    except KeyboardInterrupt:
        return ["loading was interrupted"]
    except Exception as error:  # noqa: BLE001 - there is no cell to display the error of a click
        return [f"not loaded: {type(error).__name__}: {error}"]


def separation_notes(
    replaced: Mapping[str, Any], loaded: Mapping[str, Any], namespace: dict[str, Any]
) -> list[str]:
    """Return notes on the variables that were not `loaded`, given the old values of the `replaced` ones."""
    replaced = {name: value for name, value in replaced.items() if type(value) is not Placeholder}
    others = {
        name: value
        for name, value in variables_in(namespace).items()
        if not (name in loaded or name.startswith("_") or name in ("In", "Out") or type(value) is Placeholder)
    }
    if not (replaced and others):
        return []
    kept = _parts(loaded, namespace)  # such as a library's constants, which are loaded by name
    owners = {key: name for key, name in _parts(replaced, namespace).items() if key not in kept}
    inside = {name: value for name, value in others.items() if id(value) in owners and _has_state(value)}
    whole = {id(value) for value in replaced.values() if _is_object(value)} - kept.keys()
    named = set(map(id, inside.values()))
    most = _share(others)
    holders = []
    sharing: dict[str, list[str]] = {}
    for name, value in others.items():
        if name in inside:
            continue
        shared = [obj for obj in parts_of([value], namespace, most=most) if id(obj) in owners]
        if not whole.isdisjoint(map(id, shared)):
            holders.append(name)
        elif found := [obj for obj in shared if id(obj) in named or _is_model_part(obj)]:
            sharing.setdefault(owners[id(found[0])], []).append(name)
    paths = _paths(replaced, loaded, named)
    fixes = {name: paths[id(value)] for name, value in inside.items() if id(value) in paths}
    for name in sorted(inside.keys() - fixes.keys()):
        sharing.setdefault(owners[id(inside[name])], []).append(name)
    notes = []
    if fixes:
        statements = listed([f"{name} = {path}" for name, path in fixes.items()])
        notes.append(f"{_still_hold(list(fixes))} the old object. To use the loaded one, run {statements}")
    if holders:
        notes.append(f"{_still_hold(holders)} the old object, which {REPLACED}. {_again(holders)}")
    for owner, names in sharing.items():
        notes.append(
            f"{_still_hold(names)} a part of the old `{owner}`, not of the loaded one. {_again(names)}"
        )
    return notes


def _still_hold(names: list[str]) -> str:
    return f"{listed(names)} still {'holds' if len(names) == 1 else 'hold'}"


def _again(names: list[str]) -> str:
    return f"Create {'it' if len(names) == 1 else 'them'} again from the loaded variables"


def _share(variables: Mapping[str, Any]) -> int:
    """Return the number of objects to examine in each of these variables."""
    n_searched = sum(not issubclass(type(value), (*ATOMS, *DEFINITIONS)) for value in variables.values())
    return max(_FEWEST_OBJECTS, _MOST_OBJECTS // (n_searched + 1))


def _parts(variables: Mapping[str, Any], namespace: dict[str, Any]) -> dict[int, str]:
    """Return the name of a variable that contains each object, by the object's `id`."""
    search = Search(_share(variables), skips=parts.is_of_the_process, without=[namespace])
    return {id(obj): name for name, value in variables.items() for obj in search.through([value])}


def _is_object(value: object) -> bool:
    """Return whether a value is more than a number or a name."""
    return not any(has_role(type(value), role) for role in (Role.SCALAR, Role.DTYPE, Role.DEVICE))


def _has_state(value: object) -> bool:
    return _is_object(value) and not issubclass(type(value), _VALUES)


def _is_model_part(value: object) -> bool:
    """Return whether sharing an unnamed object matters. Libraries share indexes and caches unasked."""
    kind = type(value)
    home = getattr(kind, "__module__", "")
    return has_role(kind, Role.TENSOR) or (is_users_module(home) and _has_state(value))


def _paths(replaced: Mapping[str, Any], loaded: Mapping[str, Any], wanted: set[int]) -> dict[int, str]:
    """Return an expression for the loaded counterpart of each wanted object, by the old object's `id`."""
    paths: dict[int, str] = {}
    pending = deque((name, old, loaded[name]) for name, old in replaced.items())
    missing = set(wanted)
    n_steps = 0
    while pending and missing:
        path, old, new = pending.popleft()
        if id(old) in paths or type(old).__name__ != type(new).__name__:
            continue
        paths[id(old)] = path
        missing.discard(id(old))
        if n_steps < _MOST_STEPS:
            counterparts = dict(_steps(new))
            for step, part in _steps(old):
                n_steps += 1
                if step in counterparts and not issubclass(type(part), (*ATOMS, *DEFINITIONS)):
                    pending.append((path + step, part, counterparts[step]))
    return paths


def _steps(value: object) -> Iterator[tuple[str, Any]]:
    """Yield the attributes and the first items of a value, each after the code that selects it."""
    kind = type(value)
    if issubclass(kind, (dict, list, tuple, deque)):
        for index, (key, item) in enumerate(parts.first_items(value, _MOST_ITEMS)):
            if not issubclass(kind, dict):
                yield f"[{index}]", item
            elif type(key) in (str, int, float):
                yield f"[{key!r}]", item
    attributes = parts.instance_dict(value) | parts.slots_of(value)
    for package in {package_of(getattr(base, "__module__", "")) for base in kind.__mro__}:
        for table in facts_of(package).attribute_tables:
            if issubclass(type(attributes.get(table)), dict):
                attributes |= attributes[table]
    for name, part in attributes.items():
        if type(name) is str and name.isidentifier():
            yield f".{name}", part
