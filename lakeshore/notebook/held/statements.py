"""Fetch the held variables that a plain statement names, before it runs.

A placeholder fetches its value on any use, so a name that is missed here does no harm. But only a statement
that gets the value itself can rely on its `type` and its identity.
"""

from __future__ import annotations

from types import CodeType
from typing import Final

from lakeshore.analysis import bytecode, dynamic, effects
from lakeshore.analysis.parsing import WORD
from lakeshore.cells.reachable import notebook_code, parts_of
from lakeshore.errors import LakeshoreError
from lakeshore.notebook.held.ledger import Claim, Ledger
from lakeshore.notebook.held.placeholder import Placeholder, claim_of

_TIMERS: Final = frozenset({"time", "timeit", "prun"})
_LOOKING_MAGICS: Final = frozenset({"lakeshore", "who", "whos", "who_ls", "reset", "reset_selective", "xdel"})
"""Magics that look at all variables, but use none of them."""
_MOST_SEARCHED: Final = 10_000
"""The maximum number of objects of a variable that are searched for the notebook's functions."""


def prepare(ledger: Ledger, code: CodeType, *, is_cell: bool) -> bool:
    """Fetch what a statement needs. Return whether the placeholders that it uses should fetch their values.

    Parameters
    ----------
    is_cell : bool
        Whether the statement is of a cell, rather than of a request by a tool such as a variable inspector.
    """
    names, is_using = _names_of(code)
    direct = _claims(ledger, names)
    for claim in direct:
        claim.resolve()
    if not (is_cell and is_using):
        return False
    reached, reads_any = _through_functions(ledger, names)
    # A local file holds nothing back, since loading it is cheap.
    is_local = {
        claim for claim in ledger.claims() if all(each.link.is_local for each in ledger.groups_for(claim))
    }
    for claim in ledger.claims():
        if claim.can_fetch and (reads_any or claim.name in reached or (names and claim in is_local)):
            try:
                claim.resolve()
            except LakeshoreError:  # the placeholder raises it again if the statement really needs the value
                continue
    return True


def _names_of(code: CodeType) -> tuple[set[str], bool]:
    """Return the variables that a statement reads, and whether it may use others."""
    found = effects.effects_of(code)
    names = set(found.loads)
    is_definition = any(inner.co_name in found.stores for inner in bytecode.inner_codes(code))
    if not is_definition:
        names |= found.later
    if "get_ipython" not in names or bytecode.identifiers(code).isdisjoint(
        {"run_line_magic", "run_cell_magic", "system", "getoutput"}
    ):
        return names, True
    names.discard("get_ipython")
    texts = bytecode.string_constants(code)
    is_submit = "lakeshore" in texts and any(text.split()[:1] == ["submit"] for text in texts)
    if is_submit or not _TIMERS.isdisjoint(texts):
        return names.union(*map(WORD.findall, texts)), True
    return names, _LOOKING_MAGICS.isdisjoint(texts)


def _claims(ledger: Ledger, names: set[str]) -> list[Claim]:
    """Return the claims of these variables that can be fetched."""
    values = map(ledger.shell.user_ns.get, sorted(names))
    return [claim_of(value) for value in values if type(value) is Placeholder and claim_of(value).can_fetch]


def _through_functions(ledger: Ledger, names: set[str]) -> tuple[set[str], bool]:
    """Return the globals that the functions in these variables read, and whether they may read any other."""
    namespace = ledger.shell.user_ns
    ends = {id(ledger.shell), *map(id, ledger.placeholders())}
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
