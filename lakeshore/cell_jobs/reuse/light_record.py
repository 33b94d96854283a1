"""Record what jobs need to know about a notebook's statements, such as their imports and their seeds.

Every plain statement waits for this record, so it reads no variable's content, and needs no audit hook.
"""

from __future__ import annotations

import contextlib
import functools
import re
import time
from collections.abc import Collection, Iterable, Mapping
from types import CodeType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import bytecode, effects, imports
from lakeshore.analysis.parsing import WORD
from lakeshore.base import panics
from lakeshore.base.patching import Patches, RunCode
from lakeshore.cells import generators
from lakeshore.cells.clients.credentials import noting_passwords
from lakeshore.cells.resume.process.user_code import Code, UserCode
from lakeshore.cells.settings import arguments
from lakeshore.functions.project import module_origins
from lakeshore.tracking import accesses, wrapped_calls
from lakeshore.wire.last_changes import LastChange

PAUSE_SECONDS = 60.0
"""A longer time without a statement ends a series of cells, such as that of Run All."""
_SEEDS: Final = re.compile("seed|set_?state", re.IGNORECASE)
_ASKS_FOR_GPU: Final = re.compile(
    r"is_\w*available|device_count|current_accelerator|(get|try)_\w*(device|gpu)"
)


class _Statement(NamedTuple):
    """What the code of a top-level statement shows.

    Attributes
    ----------
    reads, stores : frozenset of str
        The globals that it or its functions may read, and those that it assigns.
    words : frozenset of str
        Its identifiers, and the words in the arguments of its magics.
    is_ours : bool
        Whether it is one of lakeshore's magics.
    """

    code: CodeType
    reads: frozenset[str]
    stores: frozenset[str]
    words: frozenset[str]
    imports: tuple[str, ...]
    is_ours: bool

    @classmethod
    def of(cls, code: CodeType) -> _Statement:
        found = effects.effects_of(code)
        reads = found.loads | found.later
        words = bytecode.identifiers(code)
        texts = bytecode.string_literals(code) if "get_ipython" in found.loads else frozenset()
        return cls(
            code,
            reads,
            found.stores,
            words.union(*map(WORD.findall, texts)),
            tuple(each.module for each in imports.direct_imports(code) if not each.is_relative),
            is_ours="lakeshore" in texts,
        )


class LightRecord:
    """The record of one shell, kept from `start` to `stop`.

    Attributes
    ----------
    imports : dict
        The modules that the notebook has imported, in order, as keys.
    seeded : set of str
        The global generators that were seeded.
    set_by_imports : set of str
        The environment variables that modules have set. A worker gets them by importing those modules.
    is_in_statement : bool
        Whether the shell is running a statement.
    busy_since : float
        When the present series of cells began; see `PAUSE_SECONDS`.
    """

    def __init__(self, shell: Any) -> None:
        self.imports: dict[str, None] = {}
        self.seeded: set[str] = set()
        self.set_by_imports: set[str] = set()
        self.is_in_statement = False
        self.busy_since = self._idle_since = time.time()
        self._shell = shell
        self._has_seeding_code = False
        self._from_jobs: set[str] = set()
        self._without_gpu: set[str] = set()  # the variables that do not depend on the presence of a GPU
        self._with_gpu: set[str] = set()
        self._last_changes: dict[str, LastChange] = {}
        self._restore = contextlib.ExitStack()
        self._is_on = False

    def start(self) -> None:
        """Record each statement that the shell runs from now on."""
        self._is_on = True
        patches = self._restore.enter_context(Patches())
        patches.add(lambda: self._shell, "run_code", self._recorded)
        patches.add(lambda: getattr(self._shell, "kernel", None), "_input_request", noting_passwords)
        self._restore.enter_context(wrapped_calls.instead_of_hook())
        self._restore.callback(arguments.start_recording())

    def stop(self) -> None:
        """Stop recording, and restore the patched functions."""
        self._is_on = False  # our wrapper stays in use if another extension has wrapped it
        self._restore.close()

    def is_seeded(self, name: str) -> bool:
        """Return whether the generator of a loaded library was seeded."""
        return name in self.seeded or generators.shows_seed(name)

    def note_job(self, assigned: Iterable[str], changes: Mapping[str, LastChange]) -> None:
        """Record the variables that a job has assigned, and all that it has assigned or changed."""
        self._from_jobs.update(assigned)
        self._last_changes.update(changes)

    def note_assigned(self, names: Collection[str]) -> None:
        """Record that variables have new values, which do not continue the results of a job."""
        for name in names:
            self._from_jobs.discard(name)
            self._without_gpu.discard(name)
            self._with_gpu.discard(name)
            self._last_changes.pop(name, None)

    def assigned_here(self, names: Iterable[str]) -> dict[str, bool]:
        """Return the variables that no job assigned, and whether each may depend on the presence of a GPU."""
        here = (self._shell.user_ns.keys() & set(names)) - self._from_jobs
        return {name: name not in self._without_gpu for name in sorted(here)}

    def last_changes(self, names: Iterable[str]) -> dict[str, LastChange]:
        """Return the latest job that has assigned or changed each of these variables, if there is one."""
        return {name: self._last_changes[name] for name in sorted(names) if name in self._last_changes}

    def _recorded(self, run_code: RunCode) -> RunCode:
        @functools.wraps(run_code)
        async def recorded(code: CodeType, result: Any = None, **kwargs: Any) -> Any:
            module_origins.record_new()
            # A magic such as `%%capture` runs further statements, which count as a part of it.
            if self.is_in_statement or not self._is_on:
                return await run_code(code, result, **kwargs)
            if time.time() - self._idle_since > PAUSE_SECONDS:
                self.busy_since = time.time()
            before = generators.states()
            try:
                self.is_in_statement = True
                with wrapped_calls.watching_settings(self._note_setting):
                    has_failed = await run_code(code, result, **kwargs)
            finally:
                self.is_in_statement = False
                if result is not None and result.info.store_history:  # tools also run code in an idle kernel
                    self._idle_since = time.time()
            with contextlib.suppress(Exception), panics.AsErrors():  # a cell must not fail for its record
                self._add(_Statement.of(code), before)
            module_origins.record_new()  # the user may edit a new module before the next statement
            return has_failed

        return recorded

    def _note_setting(self, access: accesses.Access, name: str) -> None:
        if access == "import's setting":
            self.set_by_imports.add(name)
        elif access == "setting":
            self.set_by_imports.discard(name)

    def _add(self, statement: _Statement, before: dict[str, Any]) -> None:
        """Record a statement that has run. `before` has the earlier states of the random generators."""
        self._note_seeds(statement, _changed_generators(statement, before))
        self.imports |= dict.fromkeys(statement.imports)
        has_asked = any(map(_ASKS_FOR_GPU.search, statement.words))
        depends_on_gpu = has_asked or not self._with_gpu.isdisjoint(statement.reads)
        self.note_assigned(statement.stores)
        (self._with_gpu if depends_on_gpu else self._without_gpu).update(statement.stores)

    def _note_seeds(self, statement: _Statement, changed: dict[str, Any]) -> None:
        has_seed = any(map(_SEEDS.search, statement.words))
        seeds = bool(changed) and (has_seed or self._reaches_seeding_code(statement))
        for name, state in changed.items():
            if seeds or generators.was_just_seeded(name, state):
                self.seeded.add(name)
        if has_seed and any(bytecode.nested_codes(statement.code)):
            self._has_seeding_code = True

    def _reaches_seeding_code(self, statement: _Statement) -> bool:
        """Return whether a statement may call one of the notebook's functions that mentions a seed."""
        if statement.is_ours or not self._has_seeding_code:
            return False
        namespace = self._shell.user_ns
        codes = (
            each.code for each in UserCode([Code(statement.code, namespace)]).codes if each.names is namespace
        )
        return any(_SEEDS.search(word) for code in codes for word in bytecode.identifiers(code))


def _changed_generators(statement: _Statement, before: dict[str, Any]) -> dict[str, Any]:
    """Return the new state of each generator that a statement has used or seeded."""
    changed = {}
    for name, state in generators.states().items():
        was_just_imported = name not in before and bool(statement.imports)
        if not was_just_imported and state not in (before.get(name), generators.moved.get(name)):
            changed[name] = state
    return changed
