"""Describe a cell and its inputs, so that a later kernel can recognize its job."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from blake3 import blake3

from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.integrations import libraries, registry
from lakeshore.cell_jobs.reuse.light_record import LightRecord
from lakeshore.cells import generators
from lakeshore.cells.request import CellIdentity, GeneratorIdentity, VariableIdentity
from lakeshore.cells.settings import environment, process_settings
from lakeshore.cells.settings.environment import slow_digest
from lakeshore.cells.settings.of_notebook import SET_BY_THE_KERNEL
from lakeshore.planes.place import environment_id
from lakeshore.wire.parcel_records import SHELL, Kind

# These two patterns are a stored format. The keys of studies, and the identities of cells, have a digest for
# each variable that they match. If it became a plain value, no job of an earlier release would be reused.
_DIGESTED_NAME: Final = re.compile(
    r"TOKEN(?!IZER)|SECRET|PASS(?:W|PHRASE|$|_)|PWD$|KEY|CREDENTIAL|AUTH|COOKIE|SESSION|PRIVATE|DSN|WEBHOOK|"
    r"SIGNATURE|(?:^|_)(?:PAT|PIN|PW)(?:$|_)",
    re.IGNORECASE,
)
_DIGESTED_VALUE: Final = re.compile(
    r"://[^/@\s]*@|(?i:password|pwd|token|key|sig)\w*\W?[=:]"
    r"|\A(?![/~.])(?s:.*?)(?:[A-Za-z0-9+]{16}|(?=.*\d)(?=.*[A-Za-z])\S{20})"
)


def digest_of_repr(*parts: object) -> bytes:
    """Return a digest of plain values. Jobs store it, so the types of the parts must not change."""
    return blake3(repr(parts).encode("utf-8", "backslashreplace")).digest(16)


def cell_tag(tree: ast.Module, *, is_quiet: bool, placement: Mapping[str, Any] | None) -> str:
    """Return the tag of this code's jobs in the present directory and environment."""
    same = f"{ast.dump(tree)} {is_quiet} {Path.cwd()} {environment_id()}"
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
    """

    unfetched: dict[str, bytes]
    fetched: dict[str, bytes]


def identify_inputs(
    digests: Mapping[str, bytes],
    light: LightRecord,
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
    for name, digest in {**digests, **held.unfetched}.items():
        if name == SHELL or Kind.SETTING.includes(name):
            continue
        variables[name] = VariableIdentity(content=digest)
        if name in held.unfetched or name in held.fetched:
            variables[name]["held"] = held.fetched.get(name, digest)
    return CellIdentity(
        variables=variables,
        environment=_environment(environ),
        modules={},
        versions=_versions(imports),
        settings=_settings(digests),
        generators=_generators(digests, light),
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


def _environment(environ: environment.Changes) -> dict[str, str | bytes | None]:
    values: dict[str, str | bytes | None] = {**environ, **digests_of(environ)}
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


def _generators(digests: Mapping[str, bytes], light: LightRecord) -> dict[str, list[Any]]:
    found = {}
    for module in generators.generators_of(registry.imported()):
        name = Kind.SETTING.name_for(process_settings.generator_label(module))
        if name in digests:
            found[module] = list(GeneratorIdentity(digests[name], light.is_seeded(module)))
    return found


def digests_of(variables: Mapping[str, str | None]) -> dict[str, bytes]:
    """Return the digests that replace the values of some variables, among them all possible credentials."""
    return {
        name: slow_digest(name, value)
        for name, value in variables.items()
        if value
        and (
            _DIGESTED_NAME.search(name)
            or _DIGESTED_VALUE.search(value)
            or is_possible_credential(name, value)
        )
    }
