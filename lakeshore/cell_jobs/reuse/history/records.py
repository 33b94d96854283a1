"""What is known about the statements that a notebook has run."""

from __future__ import annotations

import ast
import math
import pickle
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from lakeshore.analysis.cell_names import magic_of
from lakeshore.analysis.parsing import parse_source
from lakeshore.base.text import one_line
from lakeshore.cell_jobs.reuse.derivations import is_plain

# The name of a resource that is no variable starts with one of these.
FILE: Final = "file:"
ENVIRONMENT: Final = "environment:"
MODULE: Final = "module:"
STATE: Final = "state:"

ANY_FILE: Final = f"{MODULE}files with unknown names"
OF_PROGRAMS: Final = f"{MODULE}files of programs"
FOLDERS: Final = f"{MODULE}directories"
OWN_MODULES: Final = f"{MODULE}the user's modules"
FAILED: Final = "did not run to its end"
LOADS: Final = "brings the results of a job that ran in the background"
_TITLE_CHARACTERS: Final = 80


@dataclass(eq=False)
class Executed:
    """One execution of a top-level statement. The sets have the names of resources.

    Attributes
    ----------
    count, line : int
        The number of its cell, and its first line there.
    indirect : set of str
        Those of `reads` that the user's functions read as globals.
    assigns, changes : set of str
        What it has replaced or deleted, and what it has changed in place, under any name.
    may_change : set of str
        What it may also replace or change if it gets other values.
    shares : set of str
        The variables that have objects in common with its results.
    sampled : set of str
        The arrays and tables that it has passed to a function, and of which only a sample was compared.
    before, after : dict
        The known values of what it has written: the source of a plain value, or the pickle of a state.
    seeded : set of str
        The generators that it has used and that had a seed by then, or that it may have seeded.
    effect, obstacle : str or None
        What it did outside the directory, and why it cannot run again. Both complete the word "it".
    folder : str or None
        The working directory, if it has used files.
    found, left, former_sizes : dict
        The states before and after it of the paths that it has written, and the sizes of those to which it
        has only appended. See `lakeshore.cell_jobs.reuse.history.leftovers`.
    keeps_files : bool
        Whether a job that repeats it must still find those paths.
    looks_for_files : bool
        Whether it has only written its files because they were missing.
    calls_for_effect : bool
        Whether it discards the result of a call, which may thus have done something that was not observed.
    is_block : bool
        Whether it stands for several statements that were observed together.
    """

    count: int
    line: int
    source: str
    reads: set[str] = field(default_factory=set)
    indirect: set[str] = field(default_factory=set)
    assigns: set[str] = field(default_factory=set)
    changes: set[str] = field(default_factory=set)
    may_change: set[str] = field(default_factory=set)
    shares: set[str] = field(default_factory=set)
    sampled: set[str] = field(default_factory=set)
    before: dict[str, str | bytes] = field(default_factory=dict)
    after: dict[str, str | bytes] = field(default_factory=dict)
    seeded: set[str] = field(default_factory=set)
    effect: str | None = None
    obstacle: str | None = None
    folder: str | None = None
    seconds: float = 0.0
    found: dict[str, str] = field(default_factory=dict)
    left: dict[str, str] = field(default_factory=dict)
    former_sizes: dict[str, int] = field(default_factory=dict)
    keeps_files: bool = False
    looks_for_files: bool = False
    calls_for_effect: bool = False
    is_block: bool = False

    @property
    def writes(self) -> set[str]:
        """All that it has assigned or changed."""
        return self.assigns | self.changes

    @property
    def title(self) -> str:
        """How a message names it."""
        line = "%lakeshore load" if self.obstacle == LOADS else " ".join(self.source.split())
        match self.tree().body:
            case [ast.Expr(value=ast.Call() as call)] if magic := magic_of(call):
                line = f"%{magic.name} {magic.arguments}" if magic.name else f"!{magic.arguments}"
        return f"`{one_line(line, _TITLE_CHARACTERS)}` (cell {self.count})"

    def tree(self) -> ast.Module:
        """Return its syntax."""
        return parse_source(self.source) or ast.Module([], [])


@dataclass(eq=False)
class Execution:
    """One execution of a cell, or the loading of a job's variables.

    Attributes
    ----------
    id, text
        The front end's id of the cell, if it has one, and its text. For a load, those of the job's cell.
    first_line : int
        The line from which it was observed.
    has_rebuilt : bool
        Whether it loads a job that has repeated earlier statements.
    is_observed : bool
        False if its statements must be inferred from its text.
    """

    count: int
    id: str | None
    text: str
    statements: list[Executed] = field(default_factory=list)
    first_line: int = 1
    is_load: bool = False
    has_rebuilt: bool = False
    is_observed: bool = True


def literal_of(value: Any) -> str | None:
    """Return the source of a number, a short string or None."""
    if not is_plain(value) or type(value) not in (int, float, str, bool, type(None)):
        return None
    return None if type(value) is float and not math.isfinite(value) else repr(value)


def packed_states(states: Mapping[str, Any]) -> dict[str, str | bytes]:
    """Return the states of generators or settings as the values of resources, given their labels."""
    return {STATE + label: pickle.dumps(state, protocol=5) for label, state in states.items()}
