"""Fetch held groups from the store into the notebook."""

from __future__ import annotations

import sys
from functools import partial
from typing import Any

import psutil

from lakeshore.base.text import size
from lakeshore.cell_jobs.held.variables import Claim, Fetched, Group, HeldVariables
from lakeshore.cell_jobs.reuse.cell_identity import held_digest
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.pickling.changes import fast_digest
from lakeshore.cells.pickling.input_digests import input_digest
from lakeshore.cells.pickling.table import Table, without_collections
from lakeshore.cells.resident.group_parcels import apply_group, read_parcel, table_of
from lakeshore.cells.resident.mirror import MOST_OBJECTS
from lakeshore.cells.resident.request import is_value_name
from lakeshore.errors import ContentError, PlaneUnavailable, TransportError, VariableTooLarge
from lakeshore.metrics.memory import memory_limit
from lakeshore.notebook.interrupts import uninterrupted
from lakeshore.notebook.notes import listed
from lakeshore.planes.base import capabilities
from lakeshore.planes.content.progress import Bar
from lakeshore.planes.content.store import mapped
from lakeshore.wire.content import size_of


def fetch(held_variables: HeldVariables, groups: list[Group]) -> None:
    """Download groups and apply them. After an error or an interrupt, the notebook is unchanged.

    Raises
    ------
    VariableTooLarge
        If they do not fit in memory.
    """
    groups = [group for group in groups if group.description["index"] is not None]
    if not groups:
        return
    claims = [
        claim
        for claim in held_variables.claims()
        if claim.can_fetch and _is_served(held_variables, claim, groups)
    ]
    label = listed(sorted(claim.name for claim in claims if claim.is_named)) or "a cell's value"
    _check_memory(groups, label)
    parcels = _download(groups, label)
    was_in_statement = held_variables.is_in_statement
    try:
        held_variables.is_in_statement = False  # looking at other variables must not fetch them
        with uninterrupted(), without_collections():
            _apply_all(held_variables, groups, parcels, claims)
    finally:
        held_variables.is_in_statement = was_in_statement
    held_variables.tidy()


def _is_served(held_variables: HeldVariables, claim: Claim, groups: list[Group]) -> bool:
    return set(held_variables.groups_for(claim)) <= set(groups)


def _check_memory(groups: list[Group], label: str) -> None:
    needed = sum(group.description["size_bytes"] for group in groups)
    free = max(0, free_memory())
    if needed > free:
        raise VariableTooLarge(
            f"fetching {label} needs {size(needed)} of memory, but only {size(free)} is available. Start "
            f"this cell with %%lakeshore run {groups[0].link.queue}, so that it runs where the data is, or "
            "compute a smaller result in such a cell."
        )


def free_memory() -> int:
    """Return how many more bytes this process can get."""
    process = psutil.Process()
    used = process.memory_info()
    limits = [memory_limit() - used.rss]
    if sys.platform != "darwin":  # macOS compresses memory and adds swap space on demand
        limits.append(psutil.virtual_memory().available + psutil.swap_memory().free)
    if sys.platform == "linux":
        address_space, _ = process.rlimit(psutil.RLIMIT_AS)
        if address_space != psutil.RLIM_INFINITY:
            limits.append(address_space - used.vms)
    return int(min(limits))


def _download(groups: list[Group], label: str) -> list[Parcel]:
    """Return the parcels of groups. They go through this machine's cache, so that a download can resume."""
    total = sum(size_of(name) for group in groups for name in group.description["contents"])
    opened: set[str] = set()

    def open_content(group: Group, name: str) -> memoryview:
        store = capabilities(group.link.plane).content_store
        assert store is not None
        if name not in opened:
            opened.add(name)
            bar.begin(lambda: label.replace("`", ""), size_of(name))
        return mapped(
            name, store.folder, lambda suspect: store.fetch(name, suspect=suspect, progress=bar.advance)
        )

    try:
        with Bar("fetching", total) as bar:
            return [read_parcel(group.description["index"], partial(open_content, group)) for group in groups]
    except PlaneUnavailable as error:
        raise PlaneUnavailable(f"cannot fetch {label} from {groups[0].link.plane!r}: {error}") from None
    except ContentError as error:
        cell = groups[0].description["cell"]
        raise ContentError(f"cannot fetch {label}, so cell {cell} must run again: {error}") from None


def _apply_all(
    held_variables: HeldVariables, groups: list[Group], parcels: list[Parcel], claims: list[Claim]
) -> None:
    namespace = held_variables.shell.user_ns
    before = {
        claim: held_digest_of(held_variables, claim) for claim in claims if not is_value_name(claim.name)
    }
    values: dict[Claim, Any] = {}
    origins: dict[Claim, tuple[str, tuple[int, ...]]] = {}
    problems = []
    for group, parcel in zip(groups, parcels, strict=True):
        own = [
            claim for claim in held_variables.claims() if claim.group is group and group.is_stored(claim.name)
        ]
        table = table_of(group.base, Table(namespace, shares_files=group.link.is_local))
        loaded: dict[str, Any] = {}
        applied = apply_group(group.description, parcel, table, loaded)
        failed = [
            f"`{each.name}` ({applied.missing[each.name]})" for each in own if each.name in applied.missing
        ]
        if applied.stale:
            failed.append(f"the changes that cell {group.description['cell']} made")
        if failed:  # the group stays as it is, and jobs can still use it
            problems += failed
            continue
        values.update((claim, loaded[claim.name]) for claim in own)
        origins |= dict.fromkeys(own, (group.version, tuple(map(id, group.base))))
        # The process may have freed a deleted variable, and then cannot number the other objects.
        is_whole = len(own) == len(loaded) or not group.link.uses_gpu
        _mark_fetched(group, table, is_whole=is_whole)
    held_variables.settle(values)
    for claim, digest in before.items():
        if claim.group is None and not claim.needs:
            version, base_ids = origins.get(claim, (None, ()))
            held_variables.fetched[claim.name] = Fetched(
                digest, fast_digest(claim.value, namespace), version, base_ids
            )
    if problems:
        raise TransportError(
            f"the notebook cannot load {', '.join(problems)}. Install what is missing, or start this cell "
            f"with %%lakeshore run {groups[0].link.queue}."
        )


def held_digest_of(held_variables: HeldVariables, claim: Claim) -> bytes:
    """Return what identifies a value that has not been fetched. See `VariableIdentity.held`."""
    namespace = held_variables.shell.user_ns
    bases = {key: input_digest(group.base, namespace) for key, group in claim.identified_groups().items()}
    own = None if claim.group is not None else input_digest(claim.value, namespace)
    return held_digest(claim.name, own, bases)


def _mark_fetched(group: Group, table: Table, *, is_whole: bool) -> None:
    """Reduce a group to what was not stored, and tell the mirror that its process has the fetched objects."""
    description = group.description
    mirror = group.link.mirror
    first = 1 + len(group.base)
    has_remains = bool(description["lost"]) or not all(map(group.is_stored, description["variables"]))
    is_crowded = description.get("is_sliced") or len(table.objects) > MOST_OBJECTS
    if group.epoch is mirror.epoch and (has_remains or (is_whole and not is_crowded)):
        serial = mirror.allocate(len(table.objects) - first)
        group.link.fetched[group.version] = serial
        new = {n: serial + n - first for n in range(first, len(table.objects))}
        pinned = set(map(id, table.objects if has_remains else group.base))
        mirror.record(table, [index + 1 for index in description["outdated"]], new, pinned)
    group.base = table.objects[1:] if has_remains else []
    group.description = {
        **description,
        "variables": {
            name: each for name, each in description["variables"].items() if not group.is_stored(name)
        },
        "outdated": [],
        "index": None,
        "contents": [],
        "size_bytes": 0,
    }
