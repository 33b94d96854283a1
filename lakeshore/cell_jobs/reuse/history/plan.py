"""Choose the statements that a job must run, so that its cell starts as it would in Run All."""

from __future__ import annotations

import functools
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from lakeshore.cell_jobs.reuse.history.flow import Flow, Node, Source, Version
from lakeshore.cell_jobs.reuse.history.records import ANY_FILE, ENVIRONMENT, FILE, FOLDERS, MODULE, STATE


class Lost(Exception):
    """Raised with a statement and a variable that it needs, if nothing can provide that value any more."""


@dataclass(slots=True)
class Preparation:
    """The plain values and the states that a job sets before a statement or the cell.

    Attributes
    ----------
    unused : list of str
        The generators from which the statement must not draw, since later draws are not repeated.
    """

    literals: dict[str, str] = field(default_factory=dict)
    states: dict[str, bytes] = field(default_factory=dict)
    unused: list[str] = field(default_factory=list)


class Plan:
    """The fewest statements that provide some resources.

    Parameters
    ----------
    states : mapping
        The pickles of the generators' present states.
    unsent : collection of str
        The variables that the kernel has but cannot send.

    Attributes
    ----------
    nodes : list of Node
        The statements, in order.
    inputs : set of str
        The resources that they and the cell take from the kernel.
    """

    def __init__(
        self, flow: Flow, wanted: Iterable[str], states: Mapping[str, str | bytes], unsent: Collection[str]
    ) -> None:
        self.wanted = set(wanted)
        self.inputs: set[str] = set()
        self._flow = flow
        self._states = states
        self._unsent = unsent
        self._chosen: set[Node] = set()
        self._detached: set[tuple[Node, str]] = set()
        self._first_write: dict[str, int] = {}
        n_chosen = -1
        while n_chosen != len(self._chosen):  # a statement may overwrite what the kernel would have provided
            n_chosen = len(self._chosen)
            self._find_detached()
            self._choose()
        self.nodes = [node for node in flow.nodes if node in self._chosen]

    def _choose(self) -> None:
        self.inputs.clear()
        # The cell may use any file or environment variable to which a statement gives a former value.
        overwritten = (name for name in self._first_write if name.startswith((FILE, ENVIRONMENT)))
        for name in self.wanted.union(overwritten):
            self._need(name, self._flow.source_of(name), None)
        for node in reversed(self._flow.nodes):
            if node in self._chosen:
                for name in node.needs:
                    self._need(name, node.sources[name], node)

    def _find_detached(self) -> None:
        """Find the kernel's values that have objects in common with one that the job creates anew."""
        anew: set[str] = set()
        for node in self._flow.nodes:
            record = node.record
            shares_new = not anew.isdisjoint(record.shares & (node.needs | record.changes))
            if node in self._chosen:
                anew |= record.writes if shares_new else record.assigns
                for name in node.results:
                    self._first_write[name] = min(node.index, self._first_write.get(name, node.index))
            elif shares_new:
                names = {name for name in record.writes - record.after.keys() if name.isidentifier()}
                self._detached.update((node, name) for name in names)
                anew |= names
            else:
                anew -= record.assigns

    def is_in_kernel(self, name: str, source: Source) -> bool:
        """Return whether the kernel has the value from a source, and the job does not overwrite it."""
        if source.version != self._flow.present.get(name, Version()):
            return False
        if source.writer is None:
            return True
        is_overwritten = self._first_write.get(name, source.writer.index) < source.writer.index
        return not (is_overwritten or name in self._unsent or (source.writer, name) in self._detached)

    def _need(self, name: str, source: Source, reader: Node | None) -> None:
        # An effect is not repeated merely because the statement might draw numbers or write a file.
        while source.writer and source.writer.record.effect and _is_guessed(name, source.writer):
            source = source.writer.sources[name]
        if source.writer in self._chosen or self._is_provided(name, source, reader):
            return
        if self.is_in_kernel(name, source) and not _is_continued(name, source, reader):
            self.inputs.add(name)
        elif source.writer is not None:
            self._chosen.add(source.writer)
        elif reader is not None and name.isidentifier() and name in reader.record.reads:
            if source.version.key is not None or name in reader.record.changes - reader.record.assigns:
                raise Lost(reader.record, name)
            self.inputs.add(name)

    def _is_provided(self, name: str, source: Source, reader: Node | None) -> bool:
        """Return whether a job can do without the statement that writes a resource."""
        if name.startswith(MODULE):
            return not source.version.causes
        if name.startswith(STATE):
            is_seeded = name in (reader or self._flow).seeded
            return not is_seeded or self._state_of(name, source) is not None
        is_plain = self._flow.present.get(name, Version()).value is not None
        return is_plain and source.version.value is not None and not self.is_in_kernel(name, source)

    def _state_of(self, name: str, source: Source) -> bytes | None:
        is_present = source.version == self._flow.present.get(name, Version())
        value = source.version.value or (self._states.get(name) if is_present else None)
        return value if isinstance(value, bytes) else None

    @functools.cached_property
    def preparations(self) -> list[Preparation]:
        """What to set before each statement, and finally before the cell."""
        flow = self._flow
        current = {name: version for name, version in flow.present.items() if not name.startswith(STATE)}
        found = []
        for node in self.nodes:
            names = {name for name in node.sources if name in node.needs or name.startswith(STATE)}
            preparation = self._prepare({name: node.sources[name] for name in names}, current)
            if node.differs:
                others = node.seeded - node.results.keys()
                preparation.unused = sorted(name for name in others if self._skips_draw(name, node))
            current |= node.results
            found.append(preparation)
        return [*found, self._prepare({name: flow.source_of(name) for name in self.wanted}, current)]

    def _prepare(self, sources: Mapping[str, Source], current: dict[str, Version]) -> Preparation:
        preparation = Preparation()
        for name in sorted(sources):
            source = sources[name]
            while source.writer and source.writer not in self._chosen and _is_guessed(name, source.writer):
                source = source.writer.sources[name]
            if current.get(name) == source.version:
                continue
            if isinstance(source.version.value, str):
                preparation.literals[name] = source.version.value
            elif name.startswith(STATE) and (state := self._state_of(name, source)):
                preparation.states[name] = state
            else:
                continue
            current[name] = source.version
        return preparation

    def _skips_draw(self, name: str, node: Node) -> bool:
        """Return whether the job omits a draw that follows a statement and precedes the next seed."""
        for later in self._flow.nodes[node.index + 1 :]:
            if name in later.record.assigns:
                break
            if name in later.record.changes and later not in self._chosen:
                return True
        return False

    def outdated(self) -> list[str]:
        """Return the variables of which neither the job nor the kernel has the value of Run All."""
        return sorted(
            name
            for name, source in self._flow.final.items()
            if name.isidentifier() and name not in self.wanted and source.writer not in self._chosen
            if source.version.causes or source.version.entries or (source.writer, name) in self._detached
        )

    def is_final(self, name: str) -> bool:
        """Return whether a variable that the job assigns ends with the value of Run All."""
        return name in self.wanted or self._flow.source_of(name).writer in self._chosen


def _is_continued(name: str, source: Source, reader: Node | None) -> bool:
    """Return whether a job must start a file anew, since its additions would be merged with other jobs'."""
    if not name.startswith(FILE) or reader is None or source.writer is None:
        return False
    first = source.writer.record
    return name in reader.record.changes and name in first.assigns and not (first.effect or first.obstacle)


def _is_guessed(name: str, writer: Node) -> bool:
    return (name in (ANY_FILE, FOLDERS) or name.startswith(STATE)) and name not in writer.record.writes
