"""Record the Python functions that a connection is given."""

from types import ModuleType

from lakeshore.cells.clients import calls
from lakeshore.cells.settings.base import RECORDERS
from lakeshore.patching import Patches


def _patch(patches: Patches, duckdb: ModuleType) -> None:
    for name in ("create_function", "register_filesystem"):
        patches.add(lambda: duckdb.DuckDBPyConnection, name, calls.recording)


RECORDERS.add("duckdb", _patch)
