"""The stored environment variables of a call, and which of them a worker's process takes."""

from __future__ import annotations

import functools
import json
import os
import re
from pathlib import Path, PureWindowsPath
from typing import Final, NamedTuple

from lakeshore.base.gpus import Assignment
from lakeshore.base.gpus.assignment import SELECTORS, VARIABLES
from lakeshore.base.own_programs import with_own_programs
from lakeshore.cells.settings import environment
from lakeshore.cells.settings.environment import Changes
from lakeshore.cells.settings.of_notebook import SET_BY_THE_KERNEL
from lakeshore.planes.paths import has_files_of

_OF_RANKS: Final = re.compile(
    r"((LOCAL|ROLE|GROUP)_)?(RANK|WORLD_SIZE)|ROLE_NAME|MASTER_(ADDR|PORT)|TORCHELASTIC_\w+"
)
OF_MACHINE: Final = re.compile(
    r"(PYTHON|\w*(LIBRARY|PLUGIN)_)?PATH|\w*(HOME|CACHE|CACHE_DIR|CERT_FILE|CA_BUNDLE)|TMPDIR"
)
"""Variables that tell programs and libraries where their own files are."""


class Variables(NamedTuple):
    """The values that are stored, the names of the others and of those in ``--env``, and their machine."""

    stored: Changes
    withheld: list[str]
    allowed: list[str]
    machine: str | None

    def packed(self) -> bytes:
        """Return the stored form. Unlike msgpack, JSON can hold a value that is not valid UTF-8."""
        return json.dumps(self).encode() if self.stored or self.withheld else b""


def unpacked(data: bytes) -> Variables:
    """Undo `Variables.packed`."""
    return Variables(*json.loads(data)[: len(Variables._fields)]) if data else Variables({}, [], [], None)


def advice(names: list[str]) -> str:
    """Return the sentence that says how variables can reach a job."""
    return (
        "If the job needs one, set it in the worker's environment, or store it with the job, as in "
        f"`%%lakeshore submit --env {names[0]}`"
    )


@functools.lru_cache(maxsize=1)
def for_child(data: bytes, file: str | None, *, is_automatic: bool) -> tuple[Changes, list[str]]:
    """Return what a child process must change, and notes. It starts each job with the same environment."""
    sent = unpacked(data)
    local = environment.read(file)
    wanted: Changes = {}
    if is_automatic and local["all"] is not None:  # another notebook may have started the worker
        if not _n_ranks():
            wanted = dict.fromkeys(environment.changes({}, SET_BY_THE_KERNEL))
        wanted |= local["all"]
    chosen = local["private"] | sent.stored
    wanted |= chosen
    if wanted.get("PATH") is not None:
        wanted["PATH"] = with_own_programs(wanted["PATH"], is_chosen="PATH" in chosen)
    if os.name == "nt" and not {**os.environ, **wanted}.get("PYTHONIOENCODING"):
        # The job's programs print to a pipe, and would fail at a character that the code page lacks.
        wanted["PYTHONIOENCODING"] = ":backslashreplace"
    notes = []
    missing = [name for name in sent.withheld if name not in wanted and name not in os.environ]
    if missing:
        names = ", ".join(missing)
        notes.append(f"these environment variables did not reach the job: {names}. {advice(missing)}")
    changes: Changes = {}
    present = environment.current()
    for name, value in wanted.items():
        if value == present.get(name) or (_n_ranks() and _OF_RANKS.fullmatch(name)):
            continue
        if name in VARIABLES and not _may_choose_gpus(name, value, is_automatic=is_automatic):
            notes.append(f"the job uses the GPUs of its worker, and ignores the notebook's {name}")
        elif name in sent.stored and _is_foreign_path(name, sent):
            notes.append(f"the job ignores the notebook's {name}, which has paths of another machine")
        else:
            changes[name] = value
    return changes, notes


def changes_for(data: bytes, file: str | None, is_automatic: bool) -> Changes:
    """Return only the changes of `for_child`."""
    changes, _ = for_child(data, file, is_automatic=is_automatic)
    return changes


def _n_ranks() -> int:
    return int(os.environ.get("WORLD_SIZE", "0")) if "TORCHELASTIC_RUN_ID" in os.environ else 0


def _may_choose_gpus(name: str, value: str | None, *, is_automatic: bool) -> bool:
    """Return whether a choice stays within the GPUs that the worker was given, and has one for each rank."""
    if name not in SELECTORS:
        return is_automatic or os.environ.keys().isdisjoint(SELECTORS)  # it would renumber them
    chosen = set((value or "").split(",")) - {"", "-1"}
    if 0 < len(chosen) < _n_ranks():
        return False
    if Assignment.of() is not None:  # `lakeshore.worker.patches.gpus` translates the numbers
        return bool(chosen)
    if is_automatic or name not in os.environ:
        return True
    return bool(chosen) and chosen <= set(os.environ[name].split(","))


def _is_foreign_path(name: str, sent: Variables) -> bool:
    if name in sent.allowed or not OF_MACHINE.fullmatch(name) or has_files_of(sent.machine):
        return False
    value = sent.stored[name] or ""
    is_missing = bool(PureWindowsPath(value).root) and not os.access(Path(value).parent, os.X_OK)
    return is_missing or name.endswith("PATH")
