"""The kernel's record of held groups, and of the placeholders that stand for their variables."""

from __future__ import annotations

import contextlib
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from types import CodeType
from typing import Any, NamedTuple

from lakeshore.base.graphs import reached_from
from lakeshore.base.locks import RLock
from lakeshore.base.text import size
from lakeshore.cell_jobs.held.placeholder import Placeholder, claim_of
from lakeshore.cells.pickling.table import MISSING
from lakeshore.cells.resident.mirror import ObjectMirror
from lakeshore.cells.resident.request import is_value_name
from lakeshore.errors import DispatchError, VariableGone
from lakeshore.planes.base import capabilities
from lakeshore.planes.content.kept import KeptContent
from lakeshore.planes.contract import Plane
from lakeshore.wire.held_records import HeldGroup, gone_message, identity_of


@dataclass(slots=True, eq=False)
class Link:
    """The kernel's connection to the process that runs its cells on one queue.

    Attributes
    ----------
    holder : str or None
        The worker that ran the last job.
    workers : set of str
        All workers that have run one.
    modules : dict
        The digests of the user's modules at the time of that job.
    stored_cells : set of str
        The file names of the cells that have run as jobs, whose whole text the plane therefore has.
    fetched : dict
        See `Remaining.fetched`.
    uses_gpu, awaits_job : bool
        Whether a job has used a GPU, and whether one was submitted after the last result arrived.
    named, reporter
        The `id` of each variable's value that the process may have, and the thread that last reported some.
    """

    plane: Plane
    queue: str
    mirror: ObjectMirror = field(default_factory=ObjectMirror)
    holder: str | None = None
    workers: set[str] = field(default_factory=set)
    modules: dict[str, bytes] = field(default_factory=dict)
    stored_cells: set[str] = field(default_factory=set)
    fetched: dict[str, int] = field(default_factory=dict)
    uses_gpu: bool = False
    awaits_job: bool = False
    named: set[int] = field(default_factory=set)
    reporter: threading.Thread | None = None

    @property
    def is_local(self) -> bool:
        """Whether the store is on this machine."""
        found = capabilities(self.plane)
        return found.path is not None or found.in_memory


@dataclass(slots=True, eq=False)
class Group:
    """A held group that the kernel has not applied.

    Attributes
    ----------
    base : list
        The kernel's objects that the group refers to.
    holder : str or None
        The worker whose process has the group, or None if no process of this kernel has it.
    epoch : object
        The `ObjectMirror.epoch` in which that process got it.
    gone : set of str
        Its variables that were not stored, and are known not to exist any more.
    needs : set of int
        The `id` of each outdated object that its base leads to.
    """

    description: HeldGroup
    base: list[Any]
    link: Link
    holder: str | None
    epoch: object
    gone: set[str] = field(default_factory=set)
    needs: set[int] = field(default_factory=set)

    @property
    def version(self) -> str:
        """The group's unique name."""
        return self.description["version"]

    @property
    def loads_cheaply(self) -> bool:
        """Whether it is worth loading before a plain cell needs it. A GPU may have no room for a copy."""
        return self.link.is_local and not self.link.uses_gpu and "why_unloadable" not in self.description

    def outdated(self) -> list[Any]:
        """Return the objects of the base that no plain cell may see."""
        return [self.base[index] for index in self.description["outdated"] + self.description["unkept"]]

    def is_stored(self, name: str) -> bool:
        """Return whether a variable of the group is in the store."""
        return self.description["variables"][name]["why_not_stored"] is None

    def is_gone(self, name: str) -> bool:
        """Return whether a variable is known to exist nowhere."""
        return not self.is_stored(name) and (self.holder is None or name in self.gone)


@dataclass(slots=True, eq=False)
class Claim:
    """What a placeholder stands for: a variable of a `group`, or a `value` that leads to outdated objects.

    Attributes
    ----------
    needs : set of int
        The `id` of each of those objects.
    """

    held_variables: HeldVariables
    name: str
    group: Group | None = None
    value: Any = MISSING
    needs: set[int] = field(default_factory=set)

    @property
    def can_fetch(self) -> bool:
        """Whether the store has all that the value needs."""
        if self.group is not None and not self.group.is_stored(self.name):
            return False
        return not any(group.description["unkept"] for group in self.held_variables.groups_for(self))

    @property
    def is_named(self) -> bool:
        """Whether the user has named the value, rather than IPython."""
        return self.name.isidentifier() and not self.name.startswith("_")

    def identified_groups(self) -> dict[str, Group]:
        """Return the groups that the value needs, by the names that stand for it in a job's identity."""
        groups = self.held_variables.groups_for(self)
        if self.can_fetch:
            return {identity_of(group.description): group for group in groups}
        return {group.version: group for group in groups}

    def resolve(self) -> Any:
        """Return the value, fetching it if necessary."""
        __tracebackhide__ = True
        if self._is_absent and _is_for_tooltip():  # IPython catches this error
            raise AttributeError(f"`{self.name}` has not been fetched")
        with self.held_variables.lock:
            if not self.can_fetch:
                raise VariableGone(self.why_not_fetched())
            self.held_variables.fetch(self.held_variables.groups_for(self))
            if self.value is MISSING:
                raise VariableGone(
                    f"this placeholder stood for an earlier value of `{self.name}`, which is gone."
                )
            return self.value

    @property
    def _is_absent(self) -> bool:
        return self.value is MISSING or bool(self.needs)

    def is_asked_by_tool(self) -> bool:
        """Return whether a tool, such as a variable view, is looking at a value that has not been fetched."""
        is_main = threading.current_thread() is threading.main_thread()
        if not self._is_absent or (is_main and self.held_variables.is_in_statement):
            return False
        return any(code.co_filename in self.held_variables.tool_files for code in _callers())

    def is_inspected(self) -> bool:
        """Return whether questions about the value's type must be answered without fetching it.

        That is so if the value cannot be fetched, and if a tool such as the completer is asking.
        """
        if not self._is_absent:
            return False
        is_in_cell = (
            self.held_variables.is_in_statement or threading.current_thread() is not threading.main_thread()
        )
        return not (is_in_cell and self.can_fetch) or self.is_asked_by_tool() or _is_for_tooltip()

    def summary(self) -> str:
        """Return the value's type, with its shape or length if the job has recorded one."""
        if self.group is None:
            return type(self.value).__name__
        return self.group.description["variables"][self.name]["description"]

    def describe(self) -> str:
        """Return a description for which nothing is fetched."""
        what = self.summary()
        if not self.can_fetch:
            return f"<{what}: {self.why_not_fetched()}>"
        total = sum(group.description["size_bytes"] for group in self.held_variables.groups_for(self))
        return f"<{what}: stays with the worker until a plain cell uses it ({size(total)})>"

    def why_not_fetched(self) -> str:
        """Return the explanation for a value that the store does not have."""
        group = self.group
        if group is None or group.is_stored(self.name):
            group = next(each for each in self.held_variables.groups_for(self) if each.description["unkept"])
            if group.holder is None:
                return gone_message(group.description, [])
            why = f"--keep excluded the changes that cell {group.description['cell']} made"
            why = group.description.get("why_unkept", why)
        elif group.is_gone(self.name):
            return gone_message(group.description, [self.name])
        else:
            why = group.description["variables"][self.name]["why_not_stored"] or ""
        return (
            f"`{self.name}` exists only in the worker's process, because {why}. Use it in a cell that "
            f"runs as a job on the queue {group.link.queue} of {group.link.plane!r}."
        )


def _callers() -> Iterator[CodeType]:
    return (frame.f_code for frame, _ in traceback.walk_stack(sys._getframe()))


def _is_for_tooltip() -> bool:
    """Return whether the kernel is computing help or completions. VS Code calls these methods in a thread."""
    return any(code.co_qualname.endswith(("Kernel.do_inspect", "Kernel.do_complete")) for code in _callers())


class Fetched(NamedTuple):
    """A variable as it was fetched: its `VariableIdentity.held` before, and a fast digest afterwards.

    It has the `version` of its group, and only the ids of that group's base, which must not be kept alive.
    """

    held: bytes
    digest: bytes | None
    version: str | None
    base_ids: tuple[int, ...]


class HeldVariables:
    """The held groups of one kernel.

    Parameters
    ----------
    fetch : callable
        Downloads and applies held groups.

    Attributes
    ----------
    groups : dict
        The groups, by version.
    fetched : dict
        The variables that were fetched and may not have changed since, by name.
    checked : set of int
        The `id` of each outdated object that is known to be reachable only through placeholders.
    hidden : dict
        The placeholders that are removed from the namespace for the running statement, by name.
    is_in_statement : bool
        Whether a statement of a plain cell is running.
    tool_files : set of str
        The file names of the code that the front end has run for its own purposes.
    """

    def __init__(self, shell: Any, fetch: Callable[[HeldVariables, list[Group]], None]) -> None:
        self.shell = shell
        self.lock = RLock()
        self.groups: dict[str, Group] = {}
        self.links: dict[tuple[str, str], Link] = {}
        self.fetched: dict[str, Fetched] = {}
        self.checked: set[int] = set()
        self.hidden: dict[str, Placeholder] = {}
        self.is_in_statement = False
        self.tool_files: set[str] = set()
        self._fetch = fetch
        self._placeholders: weakref.WeakValueDictionary[Claim, Placeholder] = weakref.WeakValueDictionary()
        self._kept: dict[str, KeptContent] = {}

    def link(self, plane: Plane, queue: str) -> Link:
        """Return the link to a queue."""
        link = self.links.setdefault((repr(plane), queue), Link(plane, queue))
        link.plane = plane  # the user may have connected again
        return link

    def fetch(self, groups: list[Group]) -> None:
        """Download groups, and replace their placeholders."""
        with self.lock:
            self._fetch(self, groups)

    def places(self) -> list[dict[Any, Any]]:
        """Return the dicts in which the notebook and IPython keep the values of variables and cells."""
        shell = self.shell
        return [shell.user_ns, shell.user_ns_hidden, shell.user_ns.get("_oh", {}), vars(shell.displayhook)]

    def replace(self, pairs: Iterable[tuple[Any, Any]]) -> None:
        """Put the second object of each pair wherever the notebook has the first."""
        pairs = list(pairs)
        new = {id(old): value for old, value in pairs}
        for place in self.places() if new else ():
            for key, value in place.copy().items():
                if id(value) in new:
                    place[key] = new[id(value)]

    def placeholder(self, name: str, group: Group | None = None, value: Any = MISSING) -> Placeholder:
        """Return a new placeholder."""
        claim = Claim(self, name, group, value)
        placeholder = Placeholder(claim)
        self._placeholders[claim] = placeholder
        return placeholder

    def placeholders(self) -> list[Placeholder]:
        """Return the placeholders that are in use and whose values have not been fetched."""
        namespace = self.shell.user_ns
        found = []
        for claim, placeholder in list(self._placeholders.items()):
            is_bound = namespace.get(claim.name, self.hidden.get(claim.name)) is placeholder
            if claim.group is None or is_value_name(claim.name) or is_bound:
                found.append(placeholder)
        return found

    def claims(self) -> list[Claim]:
        """Return the claims of `placeholders`."""
        return list(map(claim_of, self.placeholders()))

    def hide(self, names: Iterable[str]) -> None:
        """Remove the variables among these that cannot be fetched, so that reading one raises `NameError`."""
        namespace = self.shell.user_ns
        for name in list(names):
            value = namespace.get(name)
            if type(value) is Placeholder and not claim_of(value).can_fetch:
                self.hidden[name] = namespace.pop(name)

    def unhide(self) -> None:
        """Put back the hidden variables that have not been assigned since."""
        for name, placeholder in self.hidden.items():
            self.shell.user_ns.setdefault(name, placeholder)
        self.hidden = {}

    def settle(self, values: dict[Claim, Any]) -> None:
        """Replace placeholders by their values, and also those whose values are no longer outdated."""
        outdated = self.owners().keys()
        self.checked &= outdated
        for group in self.groups.values():
            group.needs &= outdated
        for claim in list(self._placeholders):
            claim.needs &= outdated
            if claim.group is None and not claim.needs:
                values[claim] = claim.value
        pairs = []
        for claim, value in values.items():
            claim.group = None
            claim.value = value
            placeholder = self._placeholders.pop(claim, None)
            if placeholder is not None:
                pairs.append((placeholder, value))
        self.replace(pairs)
        new_ids = {id(placeholder): id(value) for placeholder, value in pairs}
        for link in self.links.values():
            link.named = {new_ids.get(key, key) for key in link.named}

    @contextlib.contextmanager
    def revealed(self) -> Iterator[None]:
        """Put the outdated values back in place of their placeholders, for lakeshore's own use."""
        with self.lock:
            self.unhide()
            covers = [each for each in self.placeholders() if claim_of(each).group is None]
            self.replace((cover, claim_of(cover).value) for cover in covers)
            try:
                yield
            finally:
                self.replace((claim_of(cover).value, cover) for cover in covers if claim_of(cover).needs)

    def owners(self) -> dict[int, Group]:
        """Return the group that has changed each outdated object, by the object's `id`."""
        return {id(obj): group for group in self.groups.values() for obj in group.outdated()}

    def groups_for(self, claim: Claim) -> list[Group]:
        """Return the groups that must be applied to get the value of a claim."""
        owners = self.owners()
        groups = [owners[key] for key in claim.needs if key in owners]
        if claim.group is not None and self.groups.get(claim.group.version) is claim.group:
            groups.append(claim.group)
        return self.with_needed(groups)

    def with_needed(self, groups: Iterable[Group]) -> list[Group]:
        """Return groups and those that their bases lead to, from the oldest to the newest."""
        owners = self.owners()
        found = reached_from(groups, lambda group: (owners[key] for key in group.needs if key in owners))
        return [group for group in self.groups.values() if group in found]

    def fetchable(self, groups: Iterable[Group]) -> list[Group]:
        """Return `with_needed` for those of the groups whose changes are all in the store."""

        def is_complete(group: Group) -> bool:
            return not any(each.description["unkept"] for each in self.with_needed([group]))

        return self.with_needed(filter(is_complete, groups))

    def waiting_for(self, group: Group) -> list[str]:
        """Return the user's names for the variables that fetching a group would provide."""
        claims = [claim for claim in self.claims() if claim.can_fetch and group in self.groups_for(claim)]
        return sorted(claim.name for claim in claims if claim.is_named)

    def names_in(self, group: Group) -> list[str]:
        """Return the variables of a group that the notebook still has."""
        return [claim.name for claim in self.claims() if claim.group is group]

    def tidy(self) -> None:
        """Forget the groups that no variable needs, and keep the content of the others from being pruned."""
        with self.lock:
            self.forget_unneeded()
            self._keep_content()

    def forget_unneeded(self) -> None:
        """Forget the groups that no variable needs."""
        with self.lock:
            needed = {group for claim in self.claims() for group in self.groups_for(claim)}
            for group in self.groups.values():
                names = group.description["changed_names"]
                if group.description["lost"] and not self.shell.user_ns.keys().isdisjoint(names):
                    needed.add(group)
            self.groups = {group.version: group for group in self.with_needed(needed)}

    def kept_on(self, plane: Plane) -> KeptContent | None:
        """Return the content that this kernel keeps on a plane, or None if the plane stores no content."""
        store = capabilities(plane).content_store
        if store is not None and repr(plane) not in self._kept:
            self._kept[repr(plane)] = KeptContent(store)
        return self._kept.get(repr(plane))

    def _keep_content(self) -> None:
        names: dict[str, set[str]] = {key: set() for key in self._kept}
        for group in self.groups.values():
            plane = group.link.plane
            if group.description["contents"] and self.kept_on(plane) is not None:
                names.setdefault(repr(plane), set()).update(group.description["contents"])
        for key, kept in self._kept.items():
            with contextlib.suppress(DispatchError):  # the job keeps it until the next cell tries again
                kept.keep_only(names[key])

    def close(self) -> None:
        """Stop keeping content, because the kernel is ending."""
        for kept in self._kept.values():
            kept.close()
