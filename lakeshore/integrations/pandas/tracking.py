"""Report the Parquet files that pandas writes through PyArrow."""

from typing import Any

from lakeshore.tracking.native import OVERWRITE, add_opener


def _written(df: Any, path: Any = None, *_: Any, **options: Any) -> tuple[Any, int]:
    is_one_file = options.get("filesystem") is None and options.get("partition_cols") is None
    return path if is_one_file and not str(path).startswith("~") and "://" not in str(
        path
    ) else None, OVERWRITE


add_opener("pandas.io.parquet:to_parquet", _written)
