"""`--failed`: find the calls of a sweep that already have a job, although their code has been corrected."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from types import CodeType
from typing import Any, Final, NamedTuple

from blake3 import blake3
from IPython.core.error import UsageError

from lakeshore.base.text import age, plural
from lakeshore.cells.arrays import Anchors
from lakeshore.cells.pickling.changes import try_to_read
from lakeshore.cells.pickling.input_digests import InputProbe
from lakeshore.cells.pickling.table import Table, without_collections
from lakeshore.functions.source import qualname_of
from lakeshore.functions.thunk import Thunk
from lakeshore.ids import new_id
from lakeshore.operations.find import recent_sweeps, stored_members
from lakeshore.operations.status import changed_rows
from lakeshore.operations.summary import outlined
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.states import TERMINAL, State
from lakeshore.wire.origin import Origin

_SEARCHED: Final = 1000
"""How many submissions are searched for the previous sweep."""


class _WithoutCode(InputProbe):
    """Counts a function's body by its name, also in an argument's class. A lambda has only its code."""

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is CodeType and obj.co_name != "<lambda>":
            return str, (obj.co_qualname,)
        reduced = super().reducer_override(obj)
        if isinstance(obj, type) and type(reduced) is tuple and len(reduced) > 2:
            reduced[2][0].pop("__doc__", None)  # that of a dataclass shows the addresses of its defaults
        return reduced


@without_collections()
def keys_of(calls: Iterable[Thunk], namespace: dict[str, Any]) -> list[str]:
    """Return what identifies each call in any kernel: its function, its arguments, and which repeat it is."""
    digests: dict[int, object] = {}  # the calls keep these values alive

    def digest(value: object) -> object:
        if value is None or type(value) in (bool, float) or (type(value) is str and len(value) < 1000):
            return value
        if type(value) is int:  # a probe takes some large ones for addresses
            return [hex(value)]
        if id(value) not in digests:
            probe = _WithoutCode(Table(namespace), Anchors())
            digests[id(value)] = probe.digest if try_to_read(probe, value) else new_id()
        return digests[id(value)]

    keys = []
    repeats = Counter[str]()
    for call in calls:
        fn: Any = call.fn
        module, name = str(getattr(fn, "__module__", "")), qualname_of(fn)
        home = namespace if module == "__main__" else getattr(sys.modules.get(module), "__dict__", {})
        # A method, a closure or a partial has arguments of its own. The text of a notebook is its code.
        is_named = home.get(name) is fn or module == "lakeshore.notebook_jobs.job"
        names = call.parameters() or []
        given = [(names[n] if n < len(names) else f"*{n}", each) for n, each in enumerate(call.args)]
        arguments = sorted((key, repr(digest(each))) for key, each in (*given, *call.kwargs.items()))
        key = blake3(ascii([module, name, is_named or digest(fn), arguments]).encode()).hexdigest(16)
        repeats[key] += 1
        keys.append(f"{key}-{repeats[key]}")
    return keys


class Previous(NamedTuple):
    """A cell's previous sweep: its name, its time, and the row of each call's job by the call's place now."""

    name: str
    at: float
    rows: dict[int, JobRow]

    @classmethod
    def of(
        cls, plane: Plane, keys: Sequence[str], origin: Origin, name: str | None, functions: set[str]
    ) -> Previous:
        """Return the notebook's newest sweep that has one of the calls, and the cell's variable and name.

        If no sweep has both, the variable or the `name` of ``--name`` will do.
        """
        variables = set(origin.variables.split())
        found = None
        for row, envelope, members in recent_sweeps(plane, most=_SEARCHED):
            has_name = members.name == name if name else members.name in ("", *functions)
            has_variable = not variables.isdisjoint(members.variables)
            is_exact = has_name and (has_variable or not (variables or members.variables))
            is_near = found is None and (has_variable or (has_name and name))
            if (is_exact or is_near) and Origin.of(envelope).is_from(origin.path, origin.folder):
                jobs = _by_key(plane, stored_members(plane, members, row["queue"]))
                if rows := {n: jobs[key] for n, key in enumerate(keys) if key in jobs}:
                    found = cls("" if members.name in functions else members.name, row["submitted_at"], rows)
                    if is_exact:
                        break
        if found is None:
            raise UsageError(
                "--failed finishes this cell's previous sweep, but the notebook has no recent sweep with the "
                "same variable or --name and with any of these calls. A call must have the same function "
                "name and arguments as before. To submit all of the calls, remove --failed"
            )
        return found

    def kept(self) -> dict[int, str]:
        """Return the jobs that have succeeded, or still may."""
        lost = (State.FAILED, State.CANCELLED)
        return {n: row["id"] for n, row in self.rows.items() if row["state"] not in lost}

    def notes(self, n_calls: int) -> list[str]:
        """Say what has become of the calls."""
        n_kept = len(self.kept())
        done = f"submitted {n_calls - n_kept} of {n_calls} calls" if n_kept < n_calls else "submitted nothing"
        notes = [f"{done}, and kept {n_kept} {plural(n_kept, 'job')} of the sweep from {age(self.at)}"]
        if n_new := n_calls - len(self.rows):
            notes[0] += f". That sweep has no job with the arguments of {n_new} {plural(n_new, 'call')}"
        if n_open := sum(row["state"] not in TERMINAL for row in self.rows.values()):
            notes.append(
                f"the sweep still has {n_open} queued or running {plural(n_open, 'job')} with the earlier "
                "code. To replace such a job, cancel it and run this cell again"
            )
        return notes


def _by_key(plane: Plane, ids: list[str]) -> dict[str, JobRow]:
    rows = {}
    for _, (_, row) in changed_rows(plane, dict.fromkeys(ids)):
        if row is not None and (envelope := outlined(row.get("envelope") or b"")) is not None:
            rows[str(envelope.cfg.get("call"))] = row
    return rows
