"""Name the databases that a lost attempt has changed. Others may use them too, so none is restored."""

from __future__ import annotations

from typing import Final

from lakeshore.cells.clients import kinds
from lakeshore.cells.resume.aspects import Aspect
from lakeshore.cells.resume.files.paths import shown, target_of, version_of
from lakeshore.cells.resume.obstacles import CannotResume
from lakeshore.tracking import accesses

_AT_START: Final = "databases"
_SUFFIXES: Final = ("", "-wal", ".wal")


def open_databases() -> set[str]:
    """Return the files of the open connections."""
    places = (kind.database(client) for client, kind in kinds.with_kinds())
    return {target_of(place.path) for place in places if place is not None}


class Databases(Aspect):
    """The times at which the files of the open connections were last changed."""

    def start(self) -> None:
        """Compare the databases of the cell's inputs with those that its first attempt found."""
        times = self.facts()
        if not times:
            return
        sink = self.session.sink
        earlier = [each[_AT_START] for each in sink.remembered() if type(each) is dict and _AT_START in each]
        if earlier:
            self._name_changes(earlier[0])
        else:
            sink.remember({_AT_START: times})

    def facts(self) -> dict[str, int]:
        """Return the times."""
        return {path: _modified_ns(path) for path in open_databases()}

    def prepare(self, facts: dict[str, int]) -> None:
        """Compare the databases with those of the snapshot."""
        for path, modified_ns in facts.items():
            if 0 < _modified_ns(path) < modified_ns:  # such as a new copy on another machine
                raise CannotResume(f"the database {shown([path])} is older than its snapshot")
        self._name_changes(facts)

    def _name_changes(self, times: dict[str, int]) -> None:
        changed = [path for path, modified_ns in times.items() if _modified_ns(path) != modified_ns]
        if changed:
            self.session.note(
                f"the database {shown(changed)} was not restored, so the rows that the repeated part of the "
                "cell had committed may be there twice. To prevent that, give the table a unique key, and "
                "use `INSERT OR REPLACE`"
            )


@accesses.unobserved()
def _modified_ns(path: str) -> int:
    """Return the time of the last change to a database or to its log, or 0 if it has no data."""
    versions = (version_of(path + suffix) for suffix in _SUFFIXES)
    return max((each.modified_ns for each in versions if each and each.size_bytes), default=0)
