"""The files that a notebook carries inside its pickle, on a plane whose workers users start.

A worker writes these files into a temporary directory.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from lakeshore.base.text import some
from lakeshore.base.warning import warn_user
from lakeshore.functions.capture import LargeCaptureWarning
from lakeshore.shipping.hidden import not_sent
from lakeshore.shipping.manifest import HIDDEN, JOB_BYTES
from lakeshore.shipping.shipment import ABSOLUTE, Shipment

IN_ENVELOPE_BYTES: Final = 10 * 1024 * 1024
"""The limit for the files on a plane that cannot store content, where a job must fit into one request."""
MACHINE_KEY: Final = "lakeshore_machine"
"""The key in the metadata of such a notebook for the id of its machine, whose host name may change."""
_OUTSIDE: Final = "this plane only sends what is inside the notebook's directory"


def carried_files(
    folder: Path, cells: list[str], parameters: Mapping[str, Any], *, stores_content: bool
) -> dict[str, bytes]:
    """Return the contents of a notebook's files and modules by relative path, and warn about the others."""
    most_bytes = JOB_BYTES if stores_content else IN_ENVELOPE_BYTES
    shipment = Shipment(folder, [parameters], cells, kind="notebook", most_bytes=most_bytes)
    # The worker has nothing else of the directory, so a package comes whole, with its data and plugins.
    packages = shipment.continued({name.partition(".")[0] for name in shipment.manifest.modules})
    files = {}
    left = defaultdict[str, list[str]](list)
    for each in filter(None, (shipment, packages)):
        for name, module in each.manifest.modules.items():
            if module.file is not None:
                files[module.import_path(name)] = module.source
        for name in each.manifest.files:
            if name.startswith("../"):
                left[_OUTSIDE].append(name)
            else:
                files[name] = each.content(name)
        for name, file in each.manifest.left.items():
            left[file.reason].append(name)
    left.pop(ABSOLUTE, None)  # the worker may well have the same path
    if HIDDEN in left:
        warn_user(not_sent(left.pop(HIDDEN), repr(str(folder))), UserWarning)
    for reason, names in left.items():
        warn_user(
            f"{some(names)} was not sent with the notebook, because {reason}. If the worker is on another "
            "machine, copy the data to that machine, and pass its location to the notebook as a parameter.",
            LargeCaptureWarning if reason == shipment.too_large else UserWarning,
        )
    return files
