"""The schedules of a namespace as one caller sees them.

Each user has separate names. The schedule ``nightly`` of alice is stored as ``alice/nightly``, which is its
name for everyone else. The server translates the names.
"""

from __future__ import annotations

from dataclasses import replace

from lakeshore.errors import DispatchError
from lakeshore.planes.owners import WITHHELD
from lakeshore.planes.schedules import Schedule, submissions_for
from lakeshore.server import access
from lakeshore.server.context import Call
from lakeshore.server.namespaces import NamespaceStore
from lakeshore.wire.envelope import stored_envelope


class CallerSchedules:
    """Reads and changes schedules for one request. The methods block, and refuse changes of other members."""

    def __init__(self, call: Call) -> None:
        self._token = call.token
        self._user = call.user
        self._plane = call.plane.whole
        self._readable = call.plane
        self._prefix = "" if call.user is None else f"{call.user}/"

    def listed(self) -> list[Schedule]:
        """Return all schedules, sorted by the names that the caller uses."""
        return [replace(each, name=name) for name, each in sorted(self._by_name(self._readable).items())]

    def set(self, schedule: Schedule) -> float:
        """Add or replace a schedule."""
        return self._plane.set_schedule(self._to_store(schedule))

    def swap(self, schedule: Schedule, expected: bytes | None) -> float | None:
        """Add or replace a schedule if the stored one has the envelope `expected`."""
        stored = self._find(schedule.name)
        # The client retries until it succeeds, so compare with what the caller was able to read.
        if stored is not None and expected == self._by_name(self._readable)[schedule.name].envelope:
            expected = stored.envelope
        return self._plane.swap_schedule(self._to_store(schedule), expected)

    def pause(self, name: str, paused: bool) -> bool:
        """Pause or resume a schedule, and return whether it exists."""
        stored = self._find(name)
        return stored is not None and self._plane.pause_schedule(stored.name, paused)

    def remove(self, name: str) -> bool:
        """Remove a schedule, and return whether it existed."""
        stored = self._find(name)
        return stored is not None and self._plane.remove_schedule(stored.name)

    def run(self, name: str, id: str) -> bool:
        """Submit a schedule's job for its owner, unless job `id` exists. Return False without a schedule."""
        stored = self._find(name)
        if stored is not None and self._plane.row_of(id) is None:
            self._plane.submit_many(stored.queue, submissions_for(stored, id))
        return stored is not None

    def _by_name(self, plane: NamespaceStore) -> dict[str, Schedule]:
        stored = plane.schedules()
        named = {each.name.removeprefix(self._prefix): each for each in stored if each.owner == self._user}
        for other in (each for each in stored if each.owner != self._user):
            name = other.name
            while name in named:  # a schedule without an owner may have any name
                name = f"/{name}"
            named[name] = other
        return named

    def _find(self, name: str) -> Schedule | None:
        """Return the stored schedule that the caller knows by this name."""
        found = self._by_name(self._plane).get(name)
        if found is not None:
            access.check_owner(self._token, found.owner, f"schedule {found.name!r}")
        return found

    def _to_store(self, schedule: Schedule) -> Schedule:
        """Give a schedule its stored name and its owner. A replaced schedule keeps its owner."""
        stored = self._find(schedule.name)
        if WITHHELD in getattr(stored_envelope(schedule.envelope), "fn", ()):
            raise DispatchError("this only describes another user's job. Ask its owner to schedule it.")
        if stored is not None:
            return replace(schedule, name=stored.name, owner=stored.owner)
        name = self._prefix + schedule.name
        if any(each.name == name and each.owner != self._user for each in self._plane.schedules()):
            raise DispatchError(f"a schedule without an owner is already named {name!r}. Use another name.")
        return replace(schedule, name=name, owner=self._user)
