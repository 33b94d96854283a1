"""`FileRecords`: make what a job reports about its files cover all of its attempts."""

from __future__ import annotations

import pickle
from typing import NamedTuple

from lakeshore.cells.resume.aspects import Aspect
from lakeshore.context import WrittenKey, inherit_keys, written_keys
from lakeshore.shipping import traces
from lakeshore.tracking.reads import Recorded


class _Records(NamedTuple):
    reads: Recorded
    keys: list[WrittenKey]
    on_host: traces.Traces | None


class FileRecords(Aspect):
    """The files that the job has read and written, its keys, and its traces in a host's directory."""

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
