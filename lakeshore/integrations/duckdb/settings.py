"""Record the Python functions that a connection is given, and the name of its database in memory."""

import functools
import re
from collections.abc import Callable
from types import ModuleType
from typing import Any, Final

from lakeshore.base.patching import Patches
from lakeshore.cells.clients import calls
from lakeshore.cells.settings.base import RECORDERS

_default: Final[list[Any]] = []
"""The default connection, once it has a record, which lasts only as long as this Python object."""


def _patch(patches: Patches, duckdb: ModuleType) -> None:
    patches.add(lambda: duckdb, "connect", _recording_name)
    for name in ("create_function", "register_filesystem"):
        patches.add(lambda: duckdb.DuckDBPyConnection, name, calls.recording)
        patches.add(lambda: duckdb, name, functools.partial(_recording_function, duckdb, name))


def _recording_function(duckdb: ModuleType, name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    """Record a function of the module like the method that it calls, which it does in compiled code."""

    @functools.wraps(function)
    def recorded(*args: Any, connection: Any = None, **keywords: Any) -> Any:
        db = connection or default_connection(duckdb)
        result = function(*args, connection=db, **keywords)
        calls.record(db, name, args, keywords)
        if connection is None:
            _default[:] = [db]
        return result

    recorded.__module__ = "duckdb"
    return recorded


def default_connection(duckdb: ModuleType) -> Any:
    """Return the connection that `duckdb.sql` uses. Before DuckDB 1.2, it is an attribute."""
    default = duckdb.default_connection
    return default() if callable(default) else default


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
