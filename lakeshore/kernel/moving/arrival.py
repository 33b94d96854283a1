"""Replace the paths of the notebook's directory on another machine, as `%%lakeshore run` does for a job."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from lakeshore.base.patching import Assigned
from lakeshore.kernel.options import ORIGIN
from lakeshore.kernel.saving.process_state import ProcessFacts
from lakeshore.shipping.moved_paths import Move, moved
from lakeshore.shipping.moved_values import MovedValues


@contextlib.contextmanager
def with_own_paths(saves: Path, facts: ProcessFacts, namespace: dict[str, Any]) -> Iterator[None]:
    """Adapt the facts of a save that another kernel has made, and the variables that the block loads."""
    new = str(Path.cwd())
    old = facts.get("first_folder", new)
    if old == new or not (saves / ORIGIN).exists():
        yield
        return
    is_mirrored = new.endswith(old) or old.endswith(new)  # the host then has the parent directory too
    move = Move(old, new, ".." if is_mirrored else ".")
    values = MovedValues(move)
    values.to_host(facts)
    for name, (file, _) in list(facts["sources"].items()):
        package = name.partition(".")[0]
        if not os.path.lexists(file) and (package in sys.modules or find_spec(package)):
            del facts["sources"][name]  # this machine has the package in another place
    with Assigned(moved, move):
        yield
    values.to_host(namespace)
