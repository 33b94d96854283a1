"""What the code of a statement shows about the resources and effects that raise no audit event."""

from __future__ import annotations

import ast
import os
import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from lakeshore.analysis.cell_names import magic_of
from lakeshore.analysis.mutations import Intent
from lakeshore.analysis.object_graph import is_text
from lakeshore.analysis.syntax import called_name, last_name, root_name
from lakeshore.analysis.top_values import path_of
from lakeshore.base.integrations.facts import Trait
from lakeshore.base.integrations.registry import has_trait, package_of
from lakeshore.cell_jobs.reuse.history.records import (
    ANY_FILE,
    ENVIRONMENT,
    FOLDERS,
    MODULE,
    OF_PROGRAMS,
    OWN_MODULES,
    Executed,
)
from lakeshore.cell_jobs.reuse.statement import TRAITS
from lakeshore.cell_jobs.reuse.survey import CODE, home_of, is_users
from lakeshore.tracking.outside import RUNS_PROGRAM, SENDS, is_harmless

READS_FILES: Final = re.compile(r"open|(load|read)(txt|_\w+)?|from_\w+|\w*glob|listdir")
_WRITES_FILES: Final = re.compile(r"(save(?!fig)|write)\w*|dump|to_(csv|json|parquet|pickle|feather|hdf)")
_MAKES_FOLDERS: Final = re.compile(r"\bmkdir ")
_LOOKS: Final = ("exists", "isfile", "is_file")
_SENDS: Final = re.compile(r"post|sendall|sendmail|upload\w*|push_to_hub")
_RUNS: Final = re.compile(r"os\.(system|popen)|subprocess\.\w+")
_CHANGING_SQL: Final = re.compile(r"\s*(insert|update|delete|replace|drop|alter)\s", re.IGNORECASE)
_PROGRAM_MAGICS: Final = ("", "bash", "sh", "script", "sx", "system", "pip", "conda", "uv")


def module_of(value: object) -> str | None:
    """Return the resource for the state of a module, given that module or one of its definitions."""
    if not issubclass(type(value), CODE) or home_of(value) == "__main__":
        return None
    return OWN_MODULES if is_users(value) else MODULE + package_of(home_of(value))


def growing_dicts(intent: Intent, values: Mapping[str, Any]) -> set[str]:
    """Return the dictionaries to which a statement may add a key by looking it up."""
    return {name for name in intent.indexed if issubclass(type(values.get(name)), defaultdict)}


def may_log(record: Executed, values: Mapping[str, Any]) -> bool:
    """Return whether a statement uses `logging`, whose files are already open and raise no event."""
    return any(home_of(values.get(name)) == "logging" for name in record.reads)


def add_written(record: Executed, intent: Intent, values: Mapping[str, Any], states: Collection[str]) -> None:
    """Add what a statement may do to files, to modules, and to the generators with these `states`."""
    record.may_change |= intent.assigned_globals
    record.may_change |= growing_dicts(intent, values) & record.reads
    record.calls_for_effect = intent.calls_for_effect
    if intent.calls:
        record.reads.update(filter(None, [module_of(values.get(name)) for name in record.reads]))
    if intent.seeds or intent.calls_in_branch:
        record.may_change.update(states)
    if any(map(READS_FILES.fullmatch, intent.calls)):
        record.reads |= {ANY_FILE, OF_PROGRAMS}
    if record.effect == RUNS_PROGRAM:
        record.changes.add(OF_PROGRAMS)
    if _MAKES_FOLDERS.search(record.source) or intent.calls & {"mkdir", "makedirs"}:
        record.may_change.add(FOLDERS)
    if any(map(_WRITES_FILES.fullmatch, intent.calls)):
        record.may_change.add(ANY_FILE)
    for node in intent.nodes:
        match node:
            case ast.If(test=test) if any(called_name(each) in _LOOKS for each in ast.walk(test)):
                calls = set(map(called_name, ast.walk(node)))
                record.looks_for_files |= any(
                    READS_FILES.fullmatch(each) or _WRITES_FILES.fullmatch(each) for each in calls
                )
            case ast.Subscript(value=owner_node) if last_name(owner_node) == "environ":
                used = record.assigns if isinstance(node.ctx, ast.Store) else record.reads
                used.add(ENVIRONMENT + last_name(node))
            case ast.Call(args=[ast.Constant(value=str(name)), *_]) if {"environ", "getenv"}.intersection(
                path_of(node.func) or ()
            ):
                record.reads.add(ENVIRONMENT + name)
            case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
                owner = values.get(root_name(node, through_calls=True))  # as in `getcontext().prec = 3`
                # A helper that sets a seed also sets flags, which do not depend on that seed.
                if not intent.seeds:
                    record.changes.update(filter(None, [module_of(owner)]))
            case ast.Expr(value=ast.Call(func=function)):
                module = module_of(values.get(root_name(function)))
                is_setter = module == OWN_MODULES or TRAITS["configures"].search(last_name(function))
                if module and is_setter and not intent.seeds:
                    record.changes.add(module)
            case ast.Attribute():  # such as `config.LR`
                record.reads.update(filter(None, [module_of(values.get(root_name(node)))]))


def written_effect(intent: Intent, values: Mapping[str, Any], *, is_observed: bool) -> str | None:
    """Return an outside effect that code spells out. If it `is_observed`, only those without an event."""
    for name in (node.id for node in intent.nodes if isinstance(node, ast.Name)):
        if has_trait(home_of(values.get(name)), Trait.TRACKS_RUNS):
            return f"reports to {package_of(home_of(values[name]))}"
    for call in (node for node in intent.nodes if isinstance(node, ast.Call)):
        magic = magic_of(call)
        if magic is not None and magic.name in _PROGRAM_MAGICS and not is_harmless(magic.arguments):
            return RUNS_PROGRAM
        owner = values.get(root_name(call.func))
        if called_name(call) == "to_sql":
            return "changes a database"
        if called_name(call).startswith("execute"):
            texts = (node.value for node in ast.walk(call) if isinstance(node, ast.Constant))
            if any(_CHANGING_SQL.match(str(text)) for text in texts):
                return "changes a database"
        # A client may still have a connection, and then raises no event.
        is_clients = home_of(owner) != "__main__" and not issubclass(type(owner), ModuleType)
        if _SENDS.fullmatch(called_name(call)) and (is_clients or not is_observed):
            return SENDS
        if not is_observed and (effect := _audited_effect(call, values)):
            return effect
    return None


def _audited_effect(call: ast.Call, values: Mapping[str, Any]) -> str | None:
    """Return the effect that an observation of a call would probably have shown."""
    name = called_name(call)
    if _RUNS.fullmatch(".".join(map(str, path_of(call.func) or ()))):
        return RUNS_PROGRAM
    if name == "urlopen" and (len(call.args) > 1 or any(each.arg == "data" for each in call.keywords)):
        return SENDS
    found = [values.get(node.id) for node in ast.walk(call) if isinstance(node, ast.Name)]
    found += [node.value for node in ast.walk(call) if isinstance(node, ast.Constant)]
    texts = [str(each) for each in found if is_text(each)]
    if _WRITES_FILES.fullmatch(name) or (name == "open" and {"w", "wb", "a", "ab"}.intersection(texts)):
        for path in map(Path, texts):
            # The end of a formatted path, such as "/best.pt", is absolute too.
            is_whole = path.is_absolute() and len(path.parts) > 2 and os.access(path.parent, os.F_OK)
            if is_whole and not path.is_relative_to(Path.cwd()):
                return f"changes {path}"
    return None
