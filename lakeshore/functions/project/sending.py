"""Builds ``fn["project"]`` for the envelope of a call."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from lakeshore import wire
from lakeshore.analysis.bytecode import string_literals
from lakeshore.analysis.modules import namespace_of
from lakeshore.analysis.source_scan import strings_in
from lakeshore.base.posix import read_file
from lakeshore.base.processes.identity import this_process
from lakeshore.functions import transport
from lakeshore.functions.project import preloads, surroundings
from lakeshore.functions.project.fingerprints import Known, remembering
from lakeshore.functions.project.import_path import has_entry, own_path
from lakeshore.functions.project.mentions import parts_of, strings_among
from lakeshore.functions.project.needs import Needs
from lakeshore.functions.project.record import Project, Stored
from lakeshore.functions.reference import by_reference
from lakeshore.functions.source import inner_function
from lakeshore.planes.contract import Plane
from lakeshore.planes.place import machine_id
from lakeshore.wire.content import Label, Part, Split, name_of
from lakeshore.wire.job_config import JobConfig
from lakeshore.wire.large import Source

_INLINE_BYTES: Final = 2048
"""A larger part is stored as content, once for all jobs that have it."""
_LABEL: Final = Label("your modules")
_WITHOUT_STRINGS: Final = frozenset({int, float, bool, type(None), bytes})
_MOST_STRINGS: Final = 200
_FINGERPRINTS: Final = object()


class Call(NamedTuple):
    """One call of a function, with the options of its job."""

    fn: Callable[..., Any]
    arguments: Callable[[], list[Any]]
    needs: Needs | None
    cfg: JobConfig

    def strings(self) -> Iterator[str]:
        """Yield the strings in the call and in its modules, which may name environment variables."""
        yield from strings_among(parts_of(self.arguments()))
        if (function := inner_function(self.fn)) is not None:
            yield from string_literals(function.__code__)
        if self.needs is not None:
            yield from self.needs.strings
            for name in self.needs.bundle.needed:
                yield from strings_in(self.needs.bundle.modules[name].source)


def names_in(arguments: list[object]) -> frozenset[str]:
    """Return the strings in a call's arguments that may name a module of the user's or a definition."""
    if _WITHOUT_STRINGS.issuperset(map(type, arguments)):
        return frozenset()
    variables = namespace_of(sys.modules.get("__main__"))
    strings = strings_among(parts_of(arguments))
    found = strings & variables.keys()
    for text in sorted(strings, key=lambda text: ("." not in text, text))[:_MOST_STRINGS]:
        if has_entry(text.replace(":", ".").partition(".")[0]):
            found.add(text)
    return frozenset(found)


def describe(fn: Callable[..., Any], strings: frozenset[str] | None, **options: Any) -> dict[str, Any]:
    """Call `transport.describe` for a job."""
    with remembering(_fingerprints_in(options.get("split"))):
        return transport.describe(fn, strings=strings, **options)


def _fingerprints_in(split: Split | None) -> Known:
    """Return those that the calls of a batch share. A split forgets them whenever the user's code runs."""
    known: Known | None = None if split is None else split.pickles.get(_FINGERPRINTS)
    if known is None:
        known = {}
        if split is not None:
            split.pickles.put(_FINGERPRINTS, known)
    return known


def needs_owners_folder(fn: Callable[..., Any], plane: Plane) -> bool:
    """Return whether a member's function may find files through ``__file__``.

    Such a function must not run from a git tree, which lacks the ignored data, and returns no outputs.
    """
    from lakeshore.shipping import standby  # only a submit to a control plane needs it

    reference = by_reference(fn, force=True) if standby.is_needed(plane) else None
    needs = None if reference is None else transport.with_needs(reference, frozenset()).get("needs")
    return needs is not None and any(b"__file__" in each.source for each in needs.bundle.modules.values())


def beyond_git_tree(reference: dict[str, Any]) -> dict[str, Any]:
    """Add `Needs` to a function in an uploaded tree. It gets sources only if the tree's files will not do."""
    needs: Needs | None = transport.with_needs(reference, frozenset()).get("needs")
    if needs is None:
        return reference
    modules = needs.bundle.modules.values()
    if "states" not in needs.fields and all((read_file(each.file) or b"") == each.source for each in modules):
        needs = Needs(strings={text for each in modules for text in strings_in(each.source)}, has_path=False)
    return {**reference, "needs": needs}


def with_project(
    described: dict[str, Any], call: Call, plane: Plane | None, split: Split | None, batch: dict[Any, Any]
) -> dict[str, Any]:
    """Return the `fn` of one job, with its project in place of its needs. Add its content to `split`."""
    allowed = call.cfg.get("env", ())
    found = surroundings.describe(plane=plane, split=split, batch=batch, texts=call.strings, allowed=allowed)
    if found is None and call.needs is None:
        return described
    project = Project()
    if call.needs is not None and call.needs.has_path:
        project = _project_of(call.needs, split, batch)
    if found is not None:
        project["surroundings"] = found
        if libraries := preloads.of_call(call.needs):
            project["preloads"] = list(libraries)
        if required := preloads.required_by(call.needs, libraries):
            project["required_preloads"] = required
        if call.needs is not None and _may_keep(call.needs):
            project["may_keep"] = True
    fn = {name: value for name, value in described.items() if name != "needs"}
    return fn | {"project": project} if project else fn


def _may_keep(needs: Needs) -> bool:
    modules = needs.bundle.modules
    return needs.may_keep or any(b".once" in modules[name].source for name in needs.bundle.needed)


def _project_of(needs: Needs, split: Split | None, batch: dict[Any, Any]) -> Project:
    if Project not in batch:
        batch[Project] = Project(
            machine=machine_id(),
            submitter=this_process(),
            path=list(map(os.fsencode, own_path())),
            n_first=len(own_path(is_first=True)),
            at=time.time(),
        )
    project: Project = batch[Project] | needs.fields
    if needs.bundle.modules:
        project["bundle"] = _stored(needs.bundle.packed, needs.bundle.content_name, split)
    if isinstance(changes := project.get("changes"), bytes):
        project["changes"] = _stored(changes, name_of(Source.of(changes)), split)
    if needs.spares:
        packed = wire.pack(needs.spares)
        project["spares"] = _stored(packed, name_of(Source.of(packed)), split)
    return project


def _stored(data: bytes, name: str, split: Split | None) -> Stored:
    if len(data) <= _INLINE_BYTES or split is None or not split.is_possible():
        return data
    split.parts[name] = Part(Source.of(data), _LABEL)
    return name
