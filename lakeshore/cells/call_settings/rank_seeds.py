"""Start all ranks of a job from the submitter's seeded generators, as in a script that sets a seed.

A generator without a seed is not sent. As under ``torchrun``, each rank then draws its own numbers.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager
from types import FunctionType, ModuleType
from typing import Any

from lakeshore.analysis import bytecode
from lakeshore.analysis.syntax import parsed
from lakeshore.base.integrations.imports import patched
from lakeshore.cells import generators, twister
from lakeshore.functions.project.surroundings import _notebook_shell


def seeded_states() -> dict[str, Any]:
    """Return the state of each global generator that this process has seeded, by the name of its module."""
    return {name: state for name, state in generators.states().items() if _is_seeded(name, state)}


def _is_seeded(name: str, state: Any) -> bool:
    shell = _notebook_shell()
    session = getattr(shell, "_lakeshore_session", None)
    if session is not None and session.light.is_seeded(name):
        return True
    # A durable kernel without the extension has only the text of the cells before its recovery.
    if shell is not None and any(_seeds(function, name) for function in _seeding_calls(shell.user_ns)):
        return True
    # There is no record of a script, or of the statement that is running, such as a loop over seeds.
    return twister.follows_from_seed(state) if name == "random" else generators.shows_seed(name)


def _seeding_calls(namespace: Mapping[str, Any]) -> Iterator[Any]:
    """Yield the functions with "seed" in their names that a statement of an earlier cell has called."""
    cells = (cell for cell in namespace.get("_ih", [])[:-1] if "seed" in cell)
    for statement in (each for cell in cells for each in parsed(cell)):
        match statement:
            case ast.Expr(ast.Call(func)) if "seed" in (name := ast.unparse(func)):
                variable, *attributes = name.split(".")
                function = None
                with contextlib.suppress(Exception):  # the variable may have any other value by now
                    function = functools.reduce(getattr, attributes, namespace[variable])
                yield function


def _seeds(function: object, module: str) -> bool:
    """Return whether a function is the ``seed`` of a module, or one like ``set_seed`` that calls it."""
    seed = getattr(sys.modules[module], "seed", None)
    if type(function) is not FunctionType:
        return function is not None and function is seed
    paths = {".".join(path) for path in bytecode.dotted_reads(function.__code__)}
    package, *members = module.split(".")
    if members and {package, *members, "seed"} <= bytecode.identifiers(function.__code__):
        return True  # it may import the package under a local name
    aliases = [name for name, value in function.__globals__.items() if value is sys.modules[package]]
    return any(".".join([alias, *members, "seed"]) in paths for alias in (package, *aliases))


def starting_from(states: Mapping[str, Any], is_imported: bool) -> AbstractContextManager[None]:
    """Return a context that sets each generator as soon as its library is loaded.

    If the job's function `is_imported` by name, a seed that its module has just set takes precedence, because
    that seed may depend on the rank.
    """
    own = seeded_states() if is_imported else {}
    return patched({name: functools.partial(_put, name, states[name]) for name in states.keys() - own})


def _put(name: str, state: Any, _: object, module: ModuleType) -> None:
    generators.GENERATORS[name].put(module, state)
