"""Name the tables of the default connection, which is in memory and needs no variable."""

import sys

from lakeshore.kernel.saving.features import UNSAVED

_IN_MEMORY = """
    select table_name from information_schema.tables
    where table_catalog in (select database_name from duckdb_databases() where path is null)
"""


def _tables() -> dict[str, str]:
    # A cursor has its own results and transaction, so the user's stay as they are.
    with sys.modules["duckdb"].cursor() as cursor:
        names = cursor.execute(_IN_MEMORY).fetchall()
    return {f"the DuckDB table {name}": "its database is in memory" for (name,) in names}


UNSAVED.add("duckdb", _tables)
