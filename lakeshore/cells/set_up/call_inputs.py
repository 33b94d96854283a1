"""Records the values with which a set-up call of the user's editable package has run.

A job receives the package's latest state. In that state, a flag may say that the call has already run, and a
size may have changed since the call. `own_state` therefore repeats the call with the recorded values.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable
from types import CodeType
from typing import Final, NamedTuple

from lakeshore.analysis import bytecode
from lakeshore.base.integrations.registry import package_of
from lakeshore.cells.set_up.record import Call, current, has_credential, texts_in
from lakeshore.functions.project.module_origins import is_same, recorded_origins
from lakeshore.functions.project.module_places import AS_IMPORTED, Inputs, is_data, is_small_data, outline

_READS: Final = bytecode.GLOBAL_LOADS | {"LOAD_ATTR", "LOAD_METHOD", "IMPORT_FROM"}


class _Value(NamedTuple):
    value: object
    is_imported: bool
    is_read: bool


class _Occurrence(NamedTuple):
    """The `PackageValues.digest` with which a statement is recorded, and the one that it has left."""

    digest_before: bytes
    digest_after: bytes


_latest: Final[dict[bytes, _Occurrence]] = {}
"""The latest occurrence of each statement."""


class PackageValues:
    """The data in the modules of a package at one moment. `codes` are those that a statement may run.

    Attributes
    ----------
    digest : bytes
        Identifies the values that the code reads, and that have changed since the import.
    """

    def __init__(self, package: str, codes: Iterable[CodeType]) -> None:
        self._package = package
        self._codes = list(codes)
        self._values: dict[tuple[str, str], _Value] = {}
        names = set(bytecode.arguments_of(self._codes, _READS))
        origins = [each for each in list(recorded_origins().values()) if package_of(each.name) == package]
        changed = {}
        for origin in origins:
            for place in origin.places():
                path, _, value = place
                if path.endswith("__") or not is_data(value):
                    continue
                is_read = path.rpartition(".")[2] in names
                is_changed = origin.is_changed(place) if is_read else origin.is_rebound(place)
                is_changed |= path in origin.changed_earlier
                if is_read and is_changed and is_small_data(value):
                    value = changed[origin.name, path] = copy.deepcopy(value)  # the call may change it
                elif is_read and is_changed:
                    changed[origin.name, path] = outline(value)
                self._values[origin.name, path] = _Value(value, not is_changed, is_read)
        self.digest = current.digest_of(sorted(changed.items())) or b""

    def add_to(self, call: Call) -> Call:
        """Return a call that has just ended, with these values from before its start."""
        after = PackageValues(self._package, self._codes)
        before = self.digest
        latest = _latest.get(call.digest)
        # A cell that merely runs again must leave the record unchanged, or later jobs would not be reused.
        if latest is not None and latest.digest_after == before:
            before = latest.digest_before
        _latest[call.digest] = _Occurrence(before, after.digest)
        digest = call.digest + before
        known = next((each for each in current.calls if each.digest == digest), None)
        inputs = known.inputs if known else self._inputs(after)
        return call.with_inputs(inputs)._replace(digest=digest)

    def _inputs(self, after: PackageValues) -> Inputs:
        inputs: Inputs = {}
        for (module, path), (value, is_imported, is_read) in sorted(self._values.items()):
            later = after._values.get((module, path))
            is_assigned = later is None or not is_same(later.value, value)
            if not is_read and not is_assigned:
                continue
            is_placeholder = is_assigned and value is None
            if is_imported and not is_placeholder:  # a worker's import may find another device or path
                inputs.setdefault(module, {})[path] = AS_IMPORTED
            elif is_small_data(value) and not has_credential(path, texts_in(value)):
                inputs.setdefault(module, {})[path] = copy.deepcopy(value)
        return inputs
