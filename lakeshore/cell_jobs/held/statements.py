"""What a plain cell does to held variables: fetch those that it names, and report those that it deletes.

A placeholder fetches its value on any use, so a name that is missed here does no harm. But only a statement
that gets the value itself can rely on its `type` and its identity.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Collection, Iterable
from types import CodeType
from typing import Any, Final

from lakeshore import wire
from lakeshore.analysis import bytecode, dynamic, effects
from lakeshore.analysis.parsing import WORD
from lakeshore.analysis.primitives import ATOMS
from lakeshore.cell_jobs.held.placeholder import DETAILS, Placeholder, claim_of
from lakeshore.cell_jobs.held.variables import Group, HeldVariables, Link
from lakeshore.cells.reachable import notebook_code, parts_of
from lakeshore.cells.resident.request import Remaining, to_runs
from lakeshore.errors import LakeshoreError
from lakeshore.notebook.requests import current_request, is_execution
from lakeshore.tracking import accesses
from lakeshore.wire.held_records import unloadable_version
from lakeshore.worker.children.keeper import deletions_topic

_MAGIC_CALLS: Final = frozenset({"run_line_magic", "run_cell_magic", "system", "getoutput"})
_TIMERS: Final = frozenset({"time", "timeit", "prun"})
_LOOKING_MAGICS: Final = frozenset({"lakeshore", "who", "whos", "who_ls", "reset", "reset_selective", "xdel"})
"""Magics that look at all variables, but use none of them."""
_MOST_SEARCHED: Final = 50_000
"""The maximum number of objects of a variable that are searched for the notebook's functions."""


def prepare(held_variables: HeldVariables, code: CodeType, *, is_cell: bool) -> bool:
    """Fetch what a statement needs. Return whether the placeholders that it uses should fetch their values.

    Parameters
    ----------
    is_cell : bool
        Whether the statement is of a cell, rather than of a request by a tool such as a variable inspector.
    """
    if not is_cell and is_execution(current_request(held_variables.shell)):
        held_variables.tool_files.add(code.co_filename)
        if DETAILS.isdisjoint(bytecode.identifiers(code)):
            return False
    else:
        held_variables.tool_files.discard(code.co_filename)  # ipykernel names code after its text
    claims = held_variables.claims()
    names, is_using = _names_of(code)
    for name in sorted(names):
        value = held_variables.shell.user_ns.get(name)
        if type(value) is Placeholder and claim_of(value).can_fetch:
            claim_of(value).resolve()
    if not (is_cell and is_using):
        return False
    reached, reads_any = _through_functions(held_variables, names)
    for claim in claims:
        # Loading from a local file is cheap, so no statement that reads anything meets a placeholder.
        is_local = bool(names) and all(group.loads_cheaply for group in held_variables.groups_for(claim))
        if claim.can_fetch and (reads_any or is_local or claim.name in reached):
            # The placeholder raises the error again if the statement really needs the value.
            with contextlib.suppress(LakeshoreError):
                claim.resolve()
    # A placeholder could be taken for the value, as in `x is None`, and that value would be wrong.
    if not _only_shows(code, names):
        held_variables.hide(held_variables.shell.user_ns if reads_any else reached)
    return True


def variables_of(held_variables: HeldVariables, code: CodeType) -> tuple[set[str], set[str]]:
    """Return the variables that a statement reads, also through functions, and those that it assigns anew."""
    names, _ = _names_of(code)
    reads, _ = _through_functions(held_variables, names)
    return reads, set(effects.effects_of(code).stores) - reads


def _only_shows(code: CodeType, names: set[str]) -> bool:
    """Return whether a statement is just a variable's name or its `repr`, where a placeholder can answer."""
    return (
        len(names - {"repr"}) == 1
        and effects.only_loads_and_calls(code)
        and bytecode.identifiers(code) == names
    )


def explain(held_variables: HeldVariables, error: BaseException | None) -> None:
    """Say why a variable was not defined, if it is a hidden one."""
    if isinstance(error, NameError) and error.name in held_variables.hidden:
        sys.stderr.write(f"lakeshore: {claim_of(held_variables.hidden[error.name]).why_not_fetched()}\n")


def _names_of(code: CodeType) -> tuple[set[str], bool]:
    """Return the variables that a statement reads, and whether it may use others."""
    found = effects.effects_of(code)
    names = set(found.loads)
    is_definition = any(inner.co_name in found.stores for inner in bytecode.inner_codes(code))
    if not is_definition:
        names |= found.later
    is_magic = "get_ipython" in names and not _MAGIC_CALLS.isdisjoint(bytecode.identifiers(code))
    if not is_magic:
        return names, True
    names.discard("get_ipython")
    texts = bytecode.string_constants(code)
    is_submit = "lakeshore" in texts and any(text.split()[:1] == ["submit"] for text in texts)
    if is_submit or not _TIMERS.isdisjoint(texts):
        return names.union(*map(WORD.findall, texts)), True
    return names, _LOOKING_MAGICS.isdisjoint(texts)


def _through_functions(held_variables: HeldVariables, names: set[str]) -> tuple[set[str], bool]:
    """Return the globals that the functions in these variables read, and whether they may read any other."""
    namespace = held_variables.shell.user_ns
    ends = {id(held_variables.shell), *map(id, held_variables.placeholders())}
    found = set(names)
    reads_any = not dynamic.REACHES_GLOBALS.isdisjoint(names)
    todo = list(names)
    while todo:
        for obj in parts_of([namespace.get(todo.pop())], namespace, ends, _MOST_SEARCHED):
            if type(obj) is Placeholder:
                found.add(claim_of(obj).name)
            for code in notebook_code(obj, namespace):
                reads_any |= dynamic.reads_any_global(code)
                new = bytecode.globals_read(code) - found
                found |= new
                todo += new
    return found, reads_any


def roots(held_variables: HeldVariables, modules: Iterable[str], without: Collection[str] = ()) -> list[Any]:
    """Return these modules, and the values of all variables apart from those in `without`."""
    values = [value for name, value in held_variables.shell.user_ns.copy().items() if name not in without]
    for value in values:  # a tuple has no serial, so its items are appended
        if type(value) is tuple:
            values += [item for item in value if type(item) not in ATOMS]
    return [*values, *map(sys.modules.get, modules)]


def remaining(
    held_variables: HeldVariables, link: Link, groups: Iterable[Group], after: str | None
) -> Remaining:
    """Describe the mirrored objects and the `groups` that a process must keep."""
    found = Remaining(
        after=after,
        alive=to_runs(link.mirror.serials()),
        held={group.version: held_variables.names_in(group) for group in groups},
        fetched=dict(link.fetched),
    )
    unloadable = held_variables.groups.get(unloadable_version(after or ""))
    if unloadable is not None and unloadable.description["index"] is not None:
        found["unloadable"] = unloadable.description
    return found


def report(held_variables: HeldVariables) -> None:
    """Tell the workers with a GPU if a value that they have has lost its last name. Call it after a cell."""
    for link in held_variables.links.values():
        # A job that has not started yet may need what the notebook has deleted since.
        if not link.uses_gpu or link.awaits_job or link.mirror.last_job is None:
            continue
        values = list(held_variables.shell.user_ns.values())
        before = link.named
        link.named = {
            id(each) for each in values if type(each) in (Placeholder, tuple) or link.mirror.has(each)
        }
        if not before <= link.named:
            _report_to(held_variables, link, link.mirror.last_job)


def _report_to(held_variables: HeldVariables, link: Link, job: str) -> None:
    held_variables.forget_unneeded()
    with held_variables.revealed():
        pinned = [obj for group in held_variables.groups.values() for obj in group.base]
        link.mirror.sweep([*pinned, *roots(held_variables, link.modules)])
        frame = wire.pack(remaining(held_variables, link, held_variables.groups.values(), job))
    previous = link.reporter

    def send() -> None:
        if previous is not None:
            previous.join()
        with accesses.unobserved(), contextlib.suppress(LakeshoreError):  # the next job tells the worker too
            link.plane.journal_append(deletions_topic(job), None, frame)

    # A plain cell must not wait for the network.
    link.reporter = threading.Thread(target=send, name="lakeshore-deletions", daemon=True)
    link.reporter.start()
