"""Send the files and modules of function calls to a host: those of `q.submit`, a `udf` or an `Executor`.

Such calls come by the thousand. The function's files therefore have one manifest, which is made once for a
batch and stored once for all jobs. What a call's arguments name in addition is in a second manifest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from types import FunctionType
from typing import Any

from lakeshore.planes.contract import Plane
from lakeshore.shipping import standby
from lakeshore.shipping.hidden import not_sent
from lakeshore.shipping.manifest import HIDDEN, FileOptions, Manifest
from lakeshore.shipping.shipment import Shipment
from lakeshore.shipping.standby import limits_of_calls
from lakeshore.wire.content import Split


class CallFiles:
    """The files and modules for the calls of one function. `warn` is told about hidden files left behind."""

    def __init__(self, folder: Path, fn: object, plane: Plane | None, warn: Callable[[str], None]) -> None:
        self._folder = folder
        self._fn = fn  # a batch finds this object by the function's id, which must not be reused
        self._warn = warn
        if plane is not None and standby.is_needed(plane):
            self._warn = lambda _: None  # the job may find the file in place, and otherwise its log says so
            # A lambda or a nested function is the job's code, even if its module is not the user's own.
            values = [fn]
            if isinstance(fn, FunctionType) and "<" in fn.__qualname__:
                values.append(fn.__code__)
            self._shipment = Shipment(folder, values, kind="function", standby=limits_of_calls(plane, folder))
        else:
            self._shipment = Shipment(folder, [fn], kind="function", plane=plane)
        self._warn_of_hidden(self._shipment.manifest)

    def options(self, arguments: Iterable[Any], split: Split | None) -> FileOptions:
        """Return the options of one call. A call that needs nothing has none, and costs a worker nothing."""
        more = self._shipment.continued(arguments)
        options = self._shipment.own_workers_option()
        if more is None and self._shipment.manifest.is_empty:
            return options
        options |= FileOptions(files=self._shipment.option(split), is_call=True)
        if more is not None:
            self._warn_of_hidden(more.manifest)
            options["argument_files"] = more.option(split)
            if options.get("own_workers") == "present":
                options |= more.own_workers_option()
        return options

    def _warn_of_hidden(self, manifest: Manifest) -> None:
        names = [name for name, left in manifest.left.items() if left.reason == HIDDEN]
        if names:
            self._warn(not_sent(names, repr(str(self._folder))))
