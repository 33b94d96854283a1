"""`FileRecords`: make what a job reports about its files cover all of its attempts."""

from __future__ import annotations

import os
import pickle
from typing import NamedTuple

from lakeshore.cells.resume.aspects import Aspect, Session
from lakeshore.cells.resume.obstacles import CannotResume
from lakeshore.context import WrittenKey, current, inherit_keys, written_keys
from lakeshore.shipping import traces
from lakeshore.tracking.reads import Recorded


class _Records(NamedTuple):
    reads: Recorded
    keys: list[WrittenKey]
    on_host: traces.Traces | None


class FileRecords(Aspect):
    """The files that the job has read and written, its keys, and its traces in a host's directory."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._root = current().root

    def facts(self) -> bytes | None:
        """Return the job's root if the job has written keys there, since variables may hold their paths."""
        has_keys = any((key.root or current().root) == self._root for key in written_keys())
        return os.fsencode(self._root) if has_keys else None

    def prepare(self, facts: bytes | None) -> None:
        """Refuse to continue a job's keys in another root, which lacks their files."""
        if facts is not None and os.path.realpath(facts) != os.path.realpath(os.fsencode(self._root)):
            raise CannotResume(
                f"the files from its `run.write` are in {os.fsdecode(facts)}, and this worker has another "
                "root directory. Start all workers of a queue with the same --root"
            )

    def objects(self) -> bytes:
        """Return the records as one pickle. The pickler of variables is too slow for a data set's files."""
        tracer = traces.current.get()
        on_host = None if tracer is None else tracer.save()
        return pickle.dumps(_Records(self.session.reads.recorded(), written_keys(), on_host))

    def restore(self, objects: bytes) -> None:
        """Add the records of the earlier attempts to those of this one."""
        records: _Records = pickle.loads(objects)  # noqa: S301 - it is part of the job's own snapshot
        self.session.reads.inherit(records.reads)
        inherit_keys(records.keys)
        tracer = traces.current.get()
        if tracer is not None and records.on_host is not None:
            tracer.inherit(records.on_host)
