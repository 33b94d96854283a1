"""Describe a cell and its inputs, so that a later kernel can recognize its job."""

from __future__ import annotations

import ast
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from blake3 import blake3

from lakeshore.base.integrations import libraries, registry
from lakeshore.cell_jobs.reuse import read_files, variable_digests
from lakeshore.cell_jobs.reuse.derivations import Entry
from lakeshore.cell_jobs.reuse.lineage import Lineage
from lakeshore.cell_jobs.reuse.statement import digest_of_repr
from lakeshore.cells import generators
from lakeshore.cells.pickling.input_digests import input_digest
from lakeshore.cells.request import CellIdentity, GeneratorIdentity, VariableIdentity
from lakeshore.cells.settings import environment, process_settings
from lakeshore.cells.settings.of_notebook import SET_BY_THE_KERNEL
from lakeshore.planes.place import environment_id
from lakeshore.wire.parcel_records import SHELL, Kind
from lakeshore.worker.used_folders import UsedFolder

_SOURCE_BYTES: Final = 256 * 1024 * 1024
"""The size limit for a variable whose content is compared because a random input was derived from it."""


def cell_tag(
    tree: ast.Module, *, is_quiet: bool, placement: Mapping[str, Any] | None, former: UsedFolder | None = None
) -> str:
    """Return the tag of this code's jobs in the present directory and environment, or in `former` ones."""
    place = f"{Path.cwd()} {environment_id()}" if former is None else f"{former.path} {former.environment}"
    same = f"{ast.dump(tree)} {is_quiet} {place}"
    if placement is not None:
        same += f" {placement['directory']} {placement.get('python')}"
    digest = blake3(same.encode("utf-8", "backslashreplace")).hexdigest(10)
    return f"cell:{digest}"


def point_tag(tag: str, values: Mapping[str, bytes]) -> str:
    """Return the tag for one combination of a sweep, given its cell's tag and its values' digests by name."""
    same = f"{tag} {sorted(values.items())}"
    return f"cell:{blake3(same.encode('utf-8', 'backslashreplace')).hexdigest(10)}"


class HeldDigests(NamedTuple):
    """What the held groups of a kernel mean for a cell's identity.

    Attributes
    ----------
    unfetched, fetched : dict
        The `held_digest` of each variable of the cell that has the value of held groups, by name.
    unstored : set of str
        Those that exist only in a worker's process, so that nothing is known about their content.
    absent : set of str
        All variables of the notebook whose values it lacks.
    """

    unfetched: dict[str, bytes]
    fetched: dict[str, bytes]
    unstored: set[str]
    absent: set[str]


def identify_inputs(
    digests: Mapping[str, bytes],
    namespace: dict[str, Any],
    lineage: Lineage,
    *,
    imports: Iterable[str],
    environ: environment.Changes,
    held: HeldDigests,
) -> CellIdentity:
    """Return the identity of a cell's inputs.

    Parameters
    ----------
    digests : mapping
        The digest of each value that is sent, by its name in the parcel.
    imports : iterable of str
        The modules that the notebook has imported.
    environ : dict
        The environment variables that the notebook has set, or that the code names.
    """
    variables = {}
    sources: dict[str, bytes] = {}
    for name, digest in {**digests, **held.unfetched}.items():
        if name == SHELL or Kind.SETTING.includes(name):
            continue
        entry = None if name in held.unstored else lineage.variables.entry(name)
        variables[name] = identify_variable(name, digest, entry, lineage)
        if name in held.unfetched or name in held.fetched:
            variables[name]["held"] = held.fetched.get(name, digest)
        if entry is not None and entry.trace.draws:
            sources |= _sources(entry, namespace, lineage, held.absent)
    return CellIdentity(
        variables=variables,
        sources=sources,
        environment=_environment(environ),
        modules={},
        versions=_versions(imports),
        settings=_settings(digests),
        generators=_generators(digests, lineage),
        beside={},
    )


def held_digest(name: str, own: bytes | None, bases: Mapping[str, bytes | None]) -> bytes:
    """Return `VariableIdentity.held`.

    Parameters
    ----------
    own : bytes or None
        The digest of the notebook's outdated value, if there is one.
    bases : mapping
        The digest of the base of each group that the variable needs, by its content or its version.
    """
    return digest_of_repr(name, own, sorted(bases.items()))


def identify_variable(name: str, digest: bytes, entry: Entry | None, lineage: Lineage) -> VariableIdentity:
    """Return the identity of a variable whose content has this digest."""
    if entry is None:
        return VariableIdentity(content=digest)
    trace = lineage.variables.present_trace(name, entry)
    if trace.draws and lineage.late_since is not None:  # see `lakeshore.cell_jobs.reuse.late_start`
        return VariableIdentity(content=digest)
    return VariableIdentity(
        content=digest,
        origin=entry.origin,
        history=trace.history,
        drawn=bool(trace.draws) and not trace.is_opaque,
        # Without random numbers, the content shows a change, and the files only tell its cause.
        files=read_files.to_stored(trace.files, hashes=bool(trace.draws)),
        shapes=digest_of_repr(sorted(trace.shapes)),
    )


def _sources(entry: Entry, namespace: dict[str, Any], lineage: Lineage, absent: set[str]) -> dict[str, bytes]:
    """Return the digests of the large data from which a variable was drawn, where they are available."""
    digests = {}
    for name, source in entry.trace.sources.items():
        is_at_hand = name not in absent and lineage.variables.entry(name) is source
        if source.large_content is None and is_at_hand and not source.trace.draws:
            # An empty digest keeps a value that is too large from being read again for the next cell.
            source.large_content = input_digest(namespace[name], namespace, _SOURCE_BYTES) or b""
        if source.large_content:
            digests[name] = source.large_content
    return digests


def _environment(environ: environment.Changes) -> dict[str, str | bytes | None]:
    values: dict[str, str | bytes | None] = {**environ, **variable_digests.digests_of(environ)}
    return {name: value for name, value in values.items() if name not in SET_BY_THE_KERNEL}


def _versions(imports: Iterable[str]) -> dict[str, str]:
    versions = {}
    for package in {name.partition(".")[0] for name in imports}:
        version = libraries.version_of(package)
        if version is not None:
            versions[package] = str(version)  # that of PyTorch is of a subclass, which cannot be stored
    return versions


def _settings(digests: Mapping[str, bytes]) -> dict[str, bytes]:
    settings = {}
    for label, setting in process_settings.of_imported().items():
        name = Kind.SETTING.name_for(label)
        if setting.is_input and name in digests:
            settings[label] = digests[name]
    return settings


def _generators(digests: Mapping[str, bytes], lineage: Lineage) -> dict[str, list[Any]]:
    found = {}
    for module in generators.generators_of(registry.imported()):
        name = Kind.SETTING.name_for(process_settings.generator_label(module))
        if name in digests:
            found[module] = list(GeneratorIdentity(digests[name], lineage.is_seeded(module)))
    return found
