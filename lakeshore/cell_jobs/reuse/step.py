"""Record one statement: its inputs before it runs, and what it has assigned and changed afterwards.

A small value counts by its content, however it came about. Only a random value and a large one count by their
traces. Whether a statement has changed a small value is decided by content too.
"""

from __future__ import annotations

import ast
import numbers
import os
import re
import sys
import time
from dataclasses import dataclass, field, replace
from types import ModuleType
from typing import Any, Final

from lakeshore.analysis import clock, modules, unnamed_reads
from lakeshore.analysis.read_only import changed_by, only_reads
from lakeshore.analysis.set_order import Reading, Use, readings_in
from lakeshore.cell_jobs.reuse.callees import Callees
from lakeshore.cell_jobs.reuse.derivations import Derivations, Entry, Trace, is_plain, may_share
from lakeshore.cell_jobs.reuse.reach import Reach, name_of
from lakeshore.cell_jobs.reuse.read_files import FileSet, files_listed_in, named_files, stamps_before
from lakeshore.cell_jobs.reuse.statement import Statement, Trait, digest_of_repr
from lakeshore.cell_jobs.reuse.survey import CODE, content_of, home_of, shape_of, survey
from lakeshore.cells.settings import environment
from lakeshore.tracking.activity import Activity
from lakeshore.tracking.network import is_remote

_URL: Final = re.compile(r"(?!sqlite[\w+]*://(?:/|$))([\w+]+)://")
"""A URL, unless it is one of SQLite without a host, such as ``sqlite+pysqlite:///runs.db``."""
_CHECKS_FOR_FILES: Final = frozenset({"exists", "isfile", "is_file", "isdir", "is_dir"})
_HAS_RANDOM_HASHES: Final = os.environ.get("PYTHONHASHSEED", "random") in ("", "random")


@dataclass(slots=True)
class ModuleStates:
    """What the statements of a notebook have done to modules.

    Attributes
    ----------
    own : Trace
        The common trace of all large values in the user's modules.
    settings : dict
        For each installed package, the digests of the statements that may have changed its settings.
    """

    own: Trace = field(default_factory=Trace)
    settings: dict[str, dict[frozenset[str], bytes]] = field(default_factory=dict)


class Step:
    """One statement. Create it before the statement runs, and call `record` afterwards.

    Attributes
    ----------
    assigned : list of str
        The variables that it has assigned, once it is recorded.
    """

    def __init__(
        self, statement: Statement, values: dict[str, Any], variables: Derivations, states: ModuleStates
    ) -> None:
        self._statement = statement
        self._values = values
        self._variables = variables
        self._states = states
        self.reach = self._find_reach()
        self._entries = variables.entries_of(self.reach.variables)
        self.is_read_only = self._only_reads()
        self._ids = {name: id(values.get(name)) for name in (*self.reach.variables, *statement.stores)}
        # The `id` of a freed number is soon that of another one.
        self._kept = list(filter(is_plain, map(values.get, self._ids)))
        self._contents: dict[str, bytes | None] = {}
        self._inputs: list[tuple[str, object]] = []
        self._histories: list[object] = []
        self.assigned: list[str] = []
        self._is_unchanged: dict[str, bool] = {}
        self._trace = Trace()
        self._has_large_own_data = False
        self._readings: list[Reading] = []
        if statement.stores or not self.is_read_only:
            for name in sorted(self.reach.variables):
                self._inputs.append((name, self._read(name)))
            self._read_modules()
            self._readings = self._readings_of_hashes()
        self._started_ns = time.time_ns()

    @property
    def traits(self) -> frozenset[Trait]:
        """The traits of the statement, and of the notebook's functions that it reaches."""
        return self._statement.traits.union(*(entry.traits for entry in self._entries.values()))

    def is_unchanged(self, name: str) -> bool | None:
        """Return whether an input still has its content, or None if that was not compared."""
        return self._is_unchanged.get(name)

    def _find_reach(self) -> Reach:
        statement = self._statement
        reach = Reach(self._values)
        reach.literals |= statement.texts
        reach.add(statement.reads, statement.words, statement.imports)
        reach.add_evaluated()
        if not reach.words.isdisjoint(("exec", "get_ipython")):
            reach.add(unnamed_reads.by_scripts(reach.texts(), reach.words))
        if "globals" in reach.words and not statement.is_definition:
            reach.add(unnamed_reads.by_listing([*statement.trees, *reach.trees()], self._values))
        # The survey of a large object may end before it gets to all of its classes.
        large = [name for name, found in reach.variables.items() if not found.is_small]
        for entry in self._variables.entries_of(large).values():
            reach.add(entry.reads)
        return reach

    def _only_reads(self) -> bool:
        kinds = (type(self._values[name]) for name in self.reach.variables)
        if any(hasattr(kind, "__next__") for kind in kinds):
            return False
        defined = {code.co_name for code in self.reach.codes}.union(
            name for name, found in self.reach.variables.items() if found.definitions
        )
        trees = self._statement.trees
        return only_reads(trees, defined) and Callees(trees, self._values, self.reach).are_known()

    def _read(self, name: str) -> object:
        """Return what identifies a variable as an input, and include its trace if that is necessary."""
        value = self._values[name]
        entry = self._entries.get(name)
        content = None
        if not is_plain(value) and not _is_imported(value):
            content = content_of(value, self.reach.variables[name], self._values)
        self._contents[name] = content
        if entry is not None:
            entry.settle(entry.trace_of(content), content)
            if entry.trace.draws:
                return self._follow(entry, entry.trace)
        if is_plain(value):
            return str(value)
        if issubclass(type(value), ModuleType):
            return entry and entry.origin
        if _is_imported(value):
            return name_of(value)
        if content is not None:
            return content
        if entry is None:
            # IPython's own variables, such as `get_ipython`, have no record either.
            is_unknown = not name.startswith("_") and name not in ("get_ipython", "exit", "quit")
            self._trace = self._trace.including(Trace(is_opaque=is_unknown))
            return None
        # A random sample always differs, so only its source can show that the data was edited.
        sources = {name: entry} if self._statement.only_assigns else {}
        return self._follow(entry, replace(entry.trace, sources=entry.trace.sources | sources))

    def _follow(self, entry: Entry, trace: Trace) -> bytes:
        """Include the trace of an input that does not count by its content. Return the input's origin."""
        self._trace = self._trace.including(trace)
        self._histories.append(trace.history)
        return entry.origin

    def _read_modules(self) -> None:
        """Add the inputs that are in the user's modules, and the settings of libraries."""
        self._inputs += sorted(self.reach.own_code.items())
        for label, (value, found) in sorted(self.reach.own_data.items()):
            content = content_of(value, found, self._values)
            self._inputs.append((label, content))
            self._has_large_own_data |= content is None
        if self._has_large_own_data:
            self._histories.append(self._states.own.history)
        for package in sorted(self.reach.packages & self._states.settings.keys()):
            self._histories += sorted(self._states.settings[package].values())

    def record(
        self, activity: Activity, seeded: dict[str, Any], *, has_drawn: bool, has_failed: bool
    ) -> None:
        """Record the statement's effects. `seeded` has the states of the seeded generators that it used."""
        statement = self._statement
        self._note_imports(activity)
        if self.is_read_only and not statement.stores:
            return
        self.assigned = self._assigned(has_failed=has_failed)
        assigned = {name: self._content(name) for name in self.assigned}
        changed = self._changed(assigned)
        if not (assigned or changed or self._has_large_own_data or statement.may_configure):
            return

        texts = self.reach.texts()
        environ = environment.named_in(texts)
        texts.update(filter(None, environ.values()))
        has_drawn = has_drawn or (_HAS_RANDOM_HASHES and bool(self._readings))
        # A small result without random numbers is compared by its content, so its files need no search.
        has_large = any(self._is_large(name, content) for name, content in (assigned | changed).items())
        needs_files = has_drawn or bool(self._trace.draws) or has_large or self._has_large_own_data
        # In `df[df.split == "train"]`, the string is no path, and listing such a directory takes long.
        opens_nothing = statement.is_definition or (self.is_read_only and not self.reach.codes)
        files = self._files(activity, texts, searches=needs_files and not opens_nothing)
        # If a statement only reads plain values and modules, its digests are those of earlier releases.
        origin = digest_of_repr(statement.digest, self._inputs, [], list(seeded.items()), environ)
        if self.reach.words & _CHECKS_FOR_FILES:  # a file that only one kernel has found is a difference
            self._histories += sorted(files)
        shapes: frozenset[str] = frozenset()
        if has_drawn and not self._trace.draws:
            # An input that went unnoticed may show here. Later shapes may depend on the sample.
            # A value without a shape is left out: a library may draw only to name a new file in its cache.
            found = {name: shape_of(self._values[name]) for name in assigned}
            shapes = frozenset(f"{name} {shape}" for name, shape in found.items() if shape)

        is_opaque = has_failed or activity.has_unknown_inputs or self._is_opaque(files)
        draws = frozenset({origin} if has_drawn else ())
        history = digest_of_repr(origin, self._histories)
        trace = Trace(history, draws, is_opaque, files=files, shapes=shapes, has_hashes=self._has_hashes())
        trace = trace.including(self._trace)
        if self._has_large_own_data or any(map(modules.is_own, map(sys.modules.get, statement.imports))):
            trace = trace.including(self._states.own)
        self._note_modules(trace, is_alone=not changed)
        self._note_changes(trace, changed)
        self._note_assigned(origin, trace, assigned)
        if changed or any(may_share(self._values[name]) for name in assigned):
            self._variables.join([*self._entries, *assigned])

    def _content(self, name: str) -> bytes | None:
        value = self._values[name]
        if is_plain(value) or _is_imported(value):
            return None
        return content_of(value, survey(value, only_size=True), self._values)

    def _is_large(self, name: str, content: bytes | None) -> bool:
        value = self._values[name]
        return content is None and not is_plain(value) and not _is_imported(value)

    def _assigned(self, *, has_failed: bool) -> list[str]:
        """Return the variables that the statement has assigned, also through a function or a magic."""
        statement = self._statement
        names = {name for name in self._ids if id(self._values.get(name)) != self._ids[name]}
        if statement.always_assigns and not has_failed:
            names |= statement.stores
        # A name such as `_` changes whenever a value is displayed.
        shown = {name for name in names - statement.stores if name.startswith("_")}
        return sorted((names - shown) & self._values.keys())

    def _changed(self, assigned: dict[str, bytes | None]) -> dict[str, bytes | None]:
        """Return the variables that it has changed in place, or may have if they are large, with digests."""
        changed = {}
        # A statement with branches may have assigned another object with the same `id`, or none.
        for name in self._statement.stores - assigned.keys() - self._entries.keys():
            entry = self._variables.entry(name)
            if entry is not None and not _is_imported(self._values[name]):
                self._entries[name] = entry
                self._contents[name] = entry.content
        # `w[w > 3] = 3` may leave this kernel's random numbers as they are, but not those of an earlier one.
        targets = changed_by(self._statement.trees) if self._trace.draws else set()
        for name in self._entries.keys() & self._values.keys() - assigned.keys():
            before = self._contents[name]
            if self.is_read_only or not (may_share(self._values[name]) or before is not None):
                continue
            content = None if before is None else self._content(name)
            if before is not None:
                self._is_unchanged[name] = content == before
            if content is None or content != before or name in targets:
                changed[name] = content
        return changed

    def _has_hashes(self) -> bool:
        """Return whether the statement calls `hash`, or reads a value that such a call has gone into."""
        if any(each.use is Use.HASH for each in self._readings):
            return True
        return any(entry.trace.has_hashes for entry in self._entries.values())

    def _readings_of_hashes(self) -> list[Reading]:
        """Return where the statement depends on the seed of string hashes, which is a random number too."""
        trees = self._statement.trees
        may_have_set = (
            not self.reach.words.isdisjoint(("set", "frozenset", "hash"))
            or any(found.has_set for found in self.reach.surveys)
            or any(isinstance(node, (ast.Set, ast.SetComp)) for tree in trees for node in ast.walk(tree))
        )
        if not may_have_set:
            return []
        readings = readings_in(ast.Module(trees, []), self._values)
        return [each for each in readings if not issubclass(type(each.term.sample), numbers.Number)]

    def _is_opaque(self, files: dict[str, FileSet]) -> bool:
        """Return whether the statement has an input that raises no audit event, and that has no record."""
        reach = self.reach
        if self._statement.is_definition:
            return False
        if "getpid" in reach.words or any(found.is_connected for found in reach.surveys):
            return True
        # C code may download a URL. If a file was read, the URL is only where that file once came from.
        urls = filter(None, map(_URL.match, reach.literals | self._plain_texts()))
        if not any(each.stamps for each in files.values()) and any(is_remote(url[1]) for url in urls):
            return True
        if clock.WORDS.isdisjoint(reach.words):
            return False
        if not self._statement.trees or "get_ipython" in self._statement.reads:
            return not clock.WORDS.isdisjoint(self._statement.words)
        return clock.ClockUse([*self._statement.trees, *reach.trees()]).uses_date

    def _plain_texts(self) -> set[str]:
        return {text for _, text in self._inputs if type(text) is str}

    def _files(self, activity: Activity, texts: set[str], *, searches: bool) -> dict[str, FileSet]:
        """Return the files that Python has opened, and those that they or strings name, for C code."""
        key = self._statement.digest.hex()
        if not searches and not self._statement.is_definition:
            activity.note_named(self.reach.literals | self._plain_texts())
        files = {key: FileSet(activity.read, is_certain=True)}
        if not searches:
            return files if activity.read else {}
        for name, paths in (named_files(texts) | files_listed_in(activity.read)).items():
            stamps = stamps_before(set(paths) - activity.written - activity.read.keys(), self._started_ns)
            if stamps:
                is_opened = not activity.read.keys().isdisjoint(paths)
                files[f"{key} {name}"] = FileSet(stamps, is_certain=is_opened)
        return files

    def _note_imports(self, activity: Activity) -> None:
        """Record the user's files that imports have read, from which the large data of modules may come."""
        files = {path: FileSet({path: stamp}, is_certain=False) for path, stamp in activity.imported.items()}
        if files:
            self._states.own = self._states.own.including(Trace(files=files))
            # The code of a module that was loaded only now, by an import in a function, was not reached.
            self._has_large_own_data |= not self._statement.imports

    def _note_modules(self, trace: Trace, *, is_alone: bool) -> None:
        """Record the changes to modules. If it `is_alone`, the statement has changed no variable."""
        if self._has_large_own_data and not self.is_read_only and not self._statement.imports:
            self._states.own = self._states.own.followed_by(replace(trace, draws=frozenset()))
        if is_alone and self._statement.may_configure and "seeds" not in self.traits:
            for package in self.reach.packages:
                # A statement that is run again with another number replaces its earlier version.
                settings = self._states.settings.setdefault(package, {})
                key = self._statement.words | self._statement.texts
                settings[key] = digest_of_repr(self._statement.digest, self._inputs)

    def _note_changes(self, trace: Trace, changed: dict[str, bytes | None]) -> None:
        entries = [self._entries[name] for name in changed]
        # In `x += 1` or `x = x.fit()`, the former value of the name may have changed too.
        if not self.is_read_only:
            entries += (self._entries[name] for name in self._statement.stores & self._entries.keys())
        self._variables.spread(trace, entries)
        for name, content in changed.items():
            entry = self._entries[name]
            if self._contents[name] is not None:
                entry.settle(trace, content)
            elif not self._statement.only_assigns:  # `shuffle(data)`, as opposed to `x = sample(data)`
                entry.settle(entry.trace.including(trace), None)

    def _note_assigned(self, origin: bytes, trace: Trace, assigned: dict[str, bytes | None]) -> None:
        statement = self._statement
        # An object may call any function that its statement could reach, as an instance calls its methods.
        reads = statement.later.union(*(entry.reads for entry in self._entries.values()))
        timers = clock.timers_of(statement.trees, statement.words)
        for name, content in assigned.items():
            value = self._values[name]
            entry = Entry(origin, id(value), trace, content=content, reads=reads, is_timer=name in timers)
            entry.traits = self.traits & {"asks for a GPU"}  # it is a trait of everything that is derived
            if statement.later and issubclass(type(value), CODE):
                entry.traits |= statement.traits
            self._variables.assign(name, entry)


def _is_imported(value: object) -> bool:
    """Return whether a value is a module, or a function or class that its name and its module stand for."""
    if not issubclass(type(value), CODE):
        return False
    if issubclass(type(value), ModuleType):
        return True
    # A closure has data of its own, and so has a method of a built-in object.
    owner = getattr(value, "__self__", None) if type(value) is type(len) else None
    if owner is not None and not issubclass(type(owner), ModuleType):
        return False
    return home_of(value) != "__main__" and "<locals>" not in getattr(value, "__qualname__", "")
