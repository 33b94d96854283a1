"""Save the default connection, which `duckdb.sql` uses and which needs no variable."""

from typing import Any

from lakeshore.base.integrations import libraries
from lakeshore.cells.resume.aspects import Aspect
from lakeshore.integrations.duckdb.settings import default_connection
from lakeshore.kernel.saving.features import DEFAULT_DATABASES


class DuckDBConnection(Aspect):
    """The default connection. It is pickled like any other."""

    SUBJECT = "the database of `duckdb.sql`"

    def objects(self) -> Any:
        """Return the connection, or None if DuckDB has not been imported."""
        duckdb = libraries.loaded("duckdb")
        # Without a reference, each call returns a new Python object, whose database would be copied again.
        self._connection = duckdb and default_connection(duckdb)
        return self._connection

    def restore(self, objects: Any) -> None:
        """Replace the connection. An undo may return to a moment before the import."""
        if duckdb := libraries.loaded("duckdb"):
            duckdb.set_default_connection(objects or duckdb.connect())


DEFAULT_DATABASES.add("duckdb", DuckDBConnection)
