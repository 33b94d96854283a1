"""`%lakeshore load`: load the variables of a submitted cell into the notebook, with the user's consent."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Collection
from typing import Any

from lakeshore.base.patching import tolerating
from lakeshore.base.short_ids import shorten_ids
from lakeshore.cell_jobs.client.background_load import BackgroundLoad
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.separated import separation_notes
from lakeshore.cells.consent import consent_file, give_consent, has_consent
from lakeshore.cells.load import load
from lakeshore.cells.pickling.input_digests import input_digest
from lakeshore.errors import PickleRefused
from lakeshore.notebook.notes import listed
from lakeshore.notebook.panels.surface import can_ask
from lakeshore.planes.contract import Plane
from lakeshore.shipping.standby import source_of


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
