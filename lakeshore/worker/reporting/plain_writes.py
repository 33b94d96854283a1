"""Report the files that a call of a sweep replaces without `run.write`, since other calls may do so too."""

from __future__ import annotations

import contextlib
import os
import stat
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from lakeshore import wire
from lakeshore.base.file_version import FileVersion
from lakeshore.errors import ClaimLost, JobCancelled
from lakeshore.shipping.hidden import is_hidden
from lakeshore.tracking import accesses, native
from lakeshore.worker import output
from lakeshore.worker.os_process import process_token

_DELAY_SECONDS: Final = 2.0
"""The time from a job's first write to its first report. It doubles with each report."""
_MOST_PATHS: Final = 10_000
_REPORT_BYTES: Final = 3500
"""`BasePlane.newest` omits frames above 4,096 bytes."""
_ENTRY_BYTES: Final = 24


class PlainWrites:
    """The paths that one attempt has replaced. `is_key` tells whether a path came from `run.write`."""

    def __init__(self, sink: output.Sink, is_key: Callable[[Path], bool]) -> None:
        self._sink = sink
        self._is_key = is_key
        self._paths: set[str] = set()
        self._timer: threading.Timer | None = None
        self._delay = _DELAY_SECONDS

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Report the writes of the block, both while it runs and at its end."""
        try:
            with native.reporting(), accesses.watching_events(self._on_event, ("open", "os.rename")):
                accesses.skip_reads(self._on_event)
                yield
        finally:
            if self._timer is not None:
                self._timer.cancel()
                self._timer.join()
                self._report()

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and (isinstance(arguments[0], int) or not arguments[2] & os.O_TRUNC):
            return
        if output.current.get(None) is not self._sink or len(self._paths) >= _MOST_PATHS:
            return
        path = accesses.absolute(arguments[0] if event == "open" else arguments[1])
        if path in self._paths or not accesses.is_users_file(path):
            return
        if is_hidden(os.path.relpath(path)) or self._is_key(Path(path)) or _is_our_write():
            return
        self._paths.add(path)
        if self._timer is None or self._timer.finished.is_set():
            self._timer = threading.Timer(self._delay, self._report)
            self._timer.name = "lakeshore-writes"
            self._timer.daemon = True
            self._timer.start()
            self._delay *= 2

    def _report(self) -> None:
        """Write the largest files that still exist. See `lakeshore.operations.stored` for the format."""
        files = []
        for path in self._paths.copy():
            with contextlib.suppress(OSError):
                status = Path(path).stat()
                if status.st_size and stat.S_ISREG(status.st_mode):  # an empty file is a lock or a marker
                    files.append(
                        (os.fsencode(path.rpartition(accesses.OWN_TREE)[2]), *FileVersion.of(status).portable)
                    )
        listed = []
        room = _REPORT_BYTES
        for file in sorted(files, key=lambda file: (-file[1], file[0])):
            room -= len(file[0]) + _ENTRY_BYTES
            if room >= 0:
                listed.append(list(file))
        if listed and process_token() == self._sink.process:
            with contextlib.suppress(ClaimLost, JobCancelled):
                self._sink.variables(wire.value_frames({"replaced": listed, "output": []}))


def _is_our_write() -> bool:
    """Return whether lakeshore is writing, as to a store in the project's directory."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        package = module.partition(".")[0]
        if package != "lakeshore" and package not in sys.stdlib_module_names:
            return False
        if module.startswith(("lakeshore.planes.", "lakeshore.wire.")):
            return True
    return False
