"""Hints that `%%lakeshore submit` prints about where a cell's code runs and what happens to its variables."""

from __future__ import annotations

import ast
import os
import re
from collections.abc import Iterator, Mapping, Sequence

from lakeshore.analysis.scopes import FUNCTIONS, leaves_unbound, own_nodes
from lakeshore.base.gpus import has_opened_gpu
from lakeshore.base.text import size
from lakeshore.metrics.nvidia import fullest_gpu
from lakeshore.notebook.notes import abridged
from lakeshore.worker.children.gpu_use import advice_on_sharing

NAMES_SHOWN = 6
AS_FUNCTION = (
    "Put the code into a function, and end the cell with its call:\n\n"
    "    def work():\n        ...\n\n    job = work()"
)
_TRAINS = re.compile(r"(?!train_test_split$)(partial_)?(fit|train|optimize|learn|fine_?tune)(_\w+)?")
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
