"""Work out which statement would produce each value in Run All, although cells have run in another order."""

from __future__ import annotations

import ast
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from lakeshore.analysis.scopes import FUNCTIONS
from lakeshore.analysis.top_values import Path
from lakeshore.cell_jobs.reuse.history.inferred import Completed
from lakeshore.cell_jobs.reuse.history.records import LOADS, MODULE, STATE, Executed

_SAME_EACH_TIME: Final = (ast.Import, ast.ImportFrom, *FUNCTIONS)
_BRANCHES: Final = (ast.If, ast.Try, ast.Match)


class Version(NamedTuple):
    """One value of a resource.

    Attributes
    ----------
    key : hashable
        Equal for equal values. It is the value's source or pickle if that is known.
    causes : frozenset
        The swept paths on which it depends.
    entries : frozenset
        The swept paths that are entries of it, and on which the rest of it does not depend.
    """

    key: Hashable = None
    causes: frozenset[Path] = frozenset()
    entries: frozenset[Path] = frozenset()

    @property
    def value(self) -> str | bytes | None:
        """The source or the pickle, if it is known."""
        return self.key if isinstance(self.key, (str, bytes)) else None


class Source(NamedTuple):
    """A version, and the statement that writes it. That is None for one from outside the notebook."""

    version: Version
    writer: Node | None


@dataclass(slots=True, eq=False)
class Node:
    """A statement of Run All.

    Attributes
    ----------
    sources : dict
        The state of each resource that it reads or writes, and of all generators, just before it.
    needs : set of str
        Those without which it cannot run.
    seeded : frozenset of str
        The generators that have a seed before it.
    differs : bool
        Whether it gets other inputs than it got in the kernel.
    """

    record: Executed
    index: int
    seeded: frozenset[str]
    sources: dict[str, Source] = field(default_factory=dict)
    needs: set[str] = field(default_factory=set)
    results: dict[str, Version] = field(default_factory=dict)
    causes: frozenset[Path] = frozenset()
    differs: bool = False


class Sweep(NamedTuple):
    """Where the values of a sweep enter.

    Attributes
    ----------
    sites : mapping
        The statements that get a value, each with the swept paths. One that the kernel has not run only sets
        that value.
    uses : callable
        Returns whether a statement that reads a variable may use one of its entries.
    switches : frozenset
        The paths with values such as False or 0, which may decide whether a library draws random numbers.
    """

    sites: Mapping[Executed, frozenset[Path]]
    uses: Callable[[Executed, Path], bool]
    switches: frozenset[Path]


class Flow:
    """The statements of Run All, connected by what they read and write.

    Attributes
    ----------
    present : dict
        The version of each resource that the kernel has now.
    final : dict
        The source of each resource at the end of the statements.
    seeded : set of str
        The generators that have a seed by then.
    """

    def __init__(self, history: Completed, statements: list[Executed], sweep: Sweep) -> None:
        self.present: dict[str, Version] = {}
        self.final: dict[str, Source] = {}
        self.seeded: set[str] = set()
        self._history = history
        self._sweep = sweep
        self._seen: dict[Executed, dict[str, Version]] = {}
        self._made: dict[Executed, dict[str, Version]] = {}
        for execution in history.executions:
            for record in execution.statements:
                self._add_past(record)
        self._states = set(self.final)
        self.nodes = [self._node(record, index) for index, record in enumerate(statements)]

    def source_of(self, name: str) -> Source:
        """Return the source of a resource after the statements so far."""
        return self.final.get(name, Source(self.present.get(name, Version()), None))

    def _add_past(self, record: Executed) -> None:
        for name in record.writes - self.present.keys():
            if name.startswith(STATE):
                self.present[name] = Version(record.before.get(name))
                self.final[name] = Source(self.present[name], None)
        names = record.reads | record.writes | record.may_change
        seen = self._seen[record] = {name: self.present.get(name, Version()) for name in names}
        key: Hashable = record
        if all(isinstance(each, _SAME_EACH_TIME) for each in record.tree().body) and record.obstacle is None:
            key = (record.source, *(seen[name] for name in sorted(record.reads)))
        self._made[record] = {name: Version(record.after.get(name, key)) for name in record.writes}
        self.present |= self._made[record]

    def _node(self, record: Executed, index: int) -> Node:
        node = Node(record, index, frozenset(self.seeded))
        seen = self._seen.get(record, {})
        # A change in place builds on the former value, even if it is made through another name.
        node.needs = record.reads | (record.changes - record.assigns)
        if record.source.startswith("del "):
            node.needs |= record.assigns
        node.causes = self._sweep.sites.get(record, frozenset())
        for name in node.needs & seen.keys() & self.final.keys():
            self._compare(node, name, seen[name])
        node.differs = bool(node.causes) or (node.differs and record.obstacle != LOADS)
        written = record.writes
        if node.differs:
            written = self._widen(node)
        for name in node.needs | written | self._states:
            # No statement above writes it, so the version that the kernel had then is the right one.
            is_outside = name not in self.final and name in seen
            node.sources[name] = Source(seen[name], None) if is_outside else self.source_of(name)
        for name in written:
            node.results[name] = self._result(node, name)
            self.final[name] = Source(node.results[name], node)
        self.seeded |= record.seeded
        return node

    def _compare(self, node: Node, name: str, seen: Version) -> None:
        """Record whether an input of a statement differs from the one that it has seen."""
        version = self.final[name].version
        if name.startswith(STATE) and name not in self.seeded:  # any other state would be as good
            return
        node.causes |= version.causes
        node.causes |= {path for path in version.entries if self._sweep.uses(node.record, path)}
        node.differs |= version.key != seen.key and not name.startswith(MODULE)

    def _widen(self, node: Node) -> set[str]:
        """Add what a statement may need with other inputs, and return what it may then write."""
        record = node.record
        possible = {name for name in record.may_change if not name.startswith(STATE) or name in self.seeded}
        # As with `shuffle=True`, any call that produces something may start to draw numbers.
        produces = "(" in record.source and bool(record.writes or record.may_change or record.effect)
        if node.causes & self._sweep.switches and produces and record in self._seen:
            possible |= self.seeded
        node.needs |= possible - record.assigns
        # Another branch may leave a variable as it was.
        if any(isinstance(each, _BRANCHES) for each in record.tree().body):
            node.needs |= record.assigns & self.final.keys()
        # A variable may now hold another function, which reads other globals.
        node.needs |= self._history.globals_of(
            name for name in record.reads if self.source_of(name).version.causes
        )
        return record.writes | possible

    def _result(self, node: Node, name: str) -> Version:
        record = node.record
        before = node.sources[name].version
        if record not in self._seen:
            entries = {path for path in node.causes if len(path) > 1 and path[0] == name}
            if entries:
                return before._replace(entries=before.entries | entries)
        if node.differs:
            kept = before.causes | before.entries if name in node.needs else frozenset()
            return Version(node, node.causes | kept)
        made = self._made[record][name]
        return made if name in record.assigns else made._replace(entries=before.entries)
