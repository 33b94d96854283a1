"""Record the Python functions that a connection is given, and the name of its database in memory."""

import functools
import re
from collections.abc import Callable
from types import ModuleType
from typing import Any

from lakeshore.base.patching import Patches
from lakeshore.cells.clients import calls
from lakeshore.cells.settings.base import RECORDERS


def _patch(patches: Patches, duckdb: ModuleType) -> None:
    patches.add(lambda: duckdb, "connect", _recording_name)
    for name in ("create_function", "register_filesystem"):
        patches.add(lambda: duckdb.DuckDBPyConnection, name, calls.recording)


def _recording_name(connect: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(connect)
    def recorded(*args: Any, **keywords: Any) -> Any:
        db = connect(*args, **keywords)
        name = str(args[0] if args else keywords.get("database"))
        if re.fullmatch(":memory:.+", name):  # later connections to this name would not find a copy
            calls.record(db, f"connect({name!r})", (), {})
        return db

    recorded.__module__ = "duckdb"  # a variable that has this function is pickled by name
    return recorded


RECORDERS.add("duckdb", _patch)
