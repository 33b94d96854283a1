"""Hints that `%%lakeshore submit` prints about where a cell's code runs and what happens to its variables."""

from __future__ import annotations

import ast
import datetime as dt
import enum
import numbers
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

from lakeshore.analysis.scopes import FUNCTIONS, bindings, leaves_unbound, own_nodes
from lakeshore.analysis.syntax import root_name
from lakeshore.base.gpus import has_opened_gpu
from lakeshore.base.text import size
from lakeshore.metrics.nvidia import fullest_gpu
from lakeshore.notebook.notes import abridged
from lakeshore.worker.children.gpu_use import advice_on_sharing

NAMES_SHOWN = 6
_TRAINS = re.compile(r"(?!train_test_split$)(partial_)?(fit|train|optimize|learn|fine_?tune)(_\w+)?")
_UNCHANGING = (
    *(type(None), numbers.Number, str, bytes, range, frozenset, PurePath, enum.Enum, re.Pattern),
    *(dt.date, dt.time, dt.timedelta, ModuleType, type, FunctionType, BuiltinFunctionType),
)
_ITEMS_CHECKED = 100
_mentioned_gpus: set[int] = set()


def local_work(statements: Sequence[ast.stmt], job: str, *, counts_scripts: bool = False) -> str | None:
    """Return a warning if the statements before the call `job` have a loop, a training call or a script."""
    for node in own_nodes(ast.Module(list(statements), [])):
        match node:
            case ast.For() | ast.AsyncFor() | ast.While():
                what = "the loop"
            case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)) if _TRAINS.fullmatch(name):
                what = f"{name}(…)"
            case ast.Call(func=ast.Attribute(attr="run_line_magic"), args=[ast.Constant("run"), *_]) if (
                counts_scripts
            ):
                what = "%run"
            case _:
                continue
        first = statements[0].lineno
        last = statements[-1].end_lineno
        lines = f"line {first} runs" if first == last else f"lines {first}-{last} run"
        return (
            f"{lines} in the kernel, including {what} on line {node.lineno}. Only {job} is submitted. "
            "To run the whole cell as one job, use %%lakeshore run or add --cell"
        )
    return None


def held_gpu() -> Iterator[str]:
    """Yield a warning, once, if the kernel holds most of a GPU. A job may silently take less, or the CPU."""
    own = [os.getpid()]
    gpu = fullest_gpu(own) if has_opened_gpu(own[0]) else None
    if gpu is not None and gpu.held_by(own) > gpu.total_bytes / 2 and gpu.number not in _mentioned_gpus:
        _mentioned_gpus.add(gpu.number)
        yield (
            f"this notebook holds {size(gpu.held_by(own))} of the {size(gpu.total_bytes)} of GPU "
            f"{gpu.number}, and a job can use only the rest. {advice_on_sharing()}"
        )


def assigned_names(bound: Mapping[str, list[ast.AST]]) -> tuple[str, ...]:
    """Return the variables that a cell assigns, excluding imports, functions and classes."""
    others = (ast.Import, ast.ImportFrom, ast.ClassDef, *FUNCTIONS)
    return tuple(
        name
        for name, nodes in bound.items()
        if name != "_" and not all(isinstance(node, others) or leaves_unbound(node) for node in nodes)
    )


def may_change(value: Any) -> bool:
    """Return whether a job can modify this object in place. Modules, functions and classes do not count."""
    if isinstance(value, tuple):
        return any(not isinstance(item, (tuple, *_UNCHANGING)) for item in value[:_ITEMS_CHECKED])
    is_ours = getattr(type(value), "__module__", "").partition(".")[0] in ("lakeshore", "functools")
    return not (is_ours or isinstance(value, _UNCHANGING))


def changed_copies(cell: ast.Module, namespace: Mapping[str, Any]) -> str | None:
    """Return a hint if the cell's functions visibly modify notebook objects in place."""
    functions = {node.name: node for node in cell.body if isinstance(node, FUNCTIONS)}
    changed: dict[str, None] = {}
    for function in functions.values():
        positional = [each.arg for each in (*function.args.posonlyargs, *function.args.args)]
        own = {*positional, *(each.arg for each in function.args.kwonlyargs), *bindings(function)}
        given = _arguments_given(cell, function.name, positional)
        for name in filter(None, map(root_name, _changed_in_place(function))):
            if name in own:  # it is a notebook object only if the call passes one
                passed = [value.id for key, value in given if key == name and isinstance(value, ast.Name)]
                changed |= dict.fromkeys(passed)
            else:
                changed[name] = None
    names = [name for name in changed if name in namespace and may_change(namespace[name])]
    if not names:
        return None
    return (
        f"the job works on a copy of {_listed(names)}, so its changes do not reach the notebook. "
        "Return the changed values from the function"
    )


def _arguments_given(
    cell: ast.Module, function: str, positional: list[str]
) -> list[tuple[str | None, ast.expr]]:
    """Return the parameter and value of each argument that the cell's last statement passes to a function."""
    given: list[tuple[str | None, ast.expr]] = []
    for node in ast.walk(cell.body[-1]):
        match node:
            case ast.Call(func=ast.Name(id=name)) if name == function:
                given += zip(positional, node.args, strict=False)
                given += [(keyword.arg, keyword.value) for keyword in node.keywords]
    return given


def _changed_in_place(function: ast.AST) -> Iterator[ast.expr]:
    """Yield the objects that have an item or attribute assigned, or a method called for its side effect."""
    for node in own_nodes(function):
        match node:
            case ast.Subscript(ctx=ast.Store() | ast.Del()) | ast.Attribute(ctx=ast.Store() | ast.Del()):
                yield node.value
            case ast.Expr(value=ast.Call(func=ast.Attribute(value=owner))):
                yield owner


def variables(assigned: Sequence[str], copied: Sequence[str], id: str, *, keeps: bool) -> str | None:
    """Return a hint about the variables that a whole cell assigns and the objects that it copies."""
    does = []
    if assigned:
        does.append(f"assigns {_listed(assigned)}")
    if copied:
        copies = "a copy" if len(copied) == 1 else "copies"
        does.append(f"uses {copies} of {_listed(copied)}")
    if not does:
        return None
    if keeps:
        end = f"Use %lakeshore load {id} to load what the job assigned or changed"
    else:
        end = "Whatever the job assigns or changes is discarded"
    return f"the job {' and '.join(does)}; the notebook's variables do not change. {end}"


def _listed(names: Sequence[str]) -> str:
    return abridged([f"`{name}`" for name in names], NAMES_SHOWN)
