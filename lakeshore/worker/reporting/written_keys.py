"""Record the keys that a job wrote with `run.write`, so that its web page can list the files."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Mapping
from itertools import islice
from pathlib import Path
from typing import Final

from lakeshore import wire
from lakeshore.worker.output import Sink

MOST_KEYS: Final = 200


def record_keys(sink: Sink, root: Path, written: Mapping[str, Path], *, is_uploaded: bool) -> None:
    """Write the first keys with the size of each file. See `lakeshore.operations.stored` for the format."""
    from lakeshore.outputs.location import folder_for  # most jobs write no key

    keys, n_more = [], max(0, len(written) - MOST_KEYS)
    times = []
    for key, path in islice(written.items(), MOST_KEYS):
        with contextlib.suppress(OSError):  # the job has deleted the file of an earlier checkpoint
            found = path.stat()
            keys.append([os.fsencode(key), None if stat.S_ISDIR(found.st_mode) else found.st_size])
            times.append(found.st_mtime_ns)
    if keys:
        report = {"output": [], "keys": keys, "more": n_more, "is_uploaded": is_uploaded}
        report |= {"root": os.fsencode(root), "ledger": os.fsencode(folder_for(root)), "times": times}
        sink.variables(wire.value_frames(report))
