"""Pickle the data sets of XGBoost, which refuse to be pickled, in its binary format."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

from lakeshore.cells.pickling.reducers import REDUCERS, Pickler
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.cells.resume.obstacles import Obstacle


def _reduce_matrix(matrix: Any, _: Pickler) -> Reduction:
    """Reduce a `DMatrix`. Its file also has the labels, weights, groups and the names of the features."""
    kind = type(matrix)
    if kind.__name__ != "DMatrix":
        raise Obstacle(f"XGBoost can save a DMatrix, but not a {kind.__name__}")
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "matrix.buffer")
        matrix.save_binary(path)
        return load_matrix, (kind, path.read_bytes())


def load_matrix(kind: type, data: bytes) -> Any:
    """Load the result of `_reduce_matrix`."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "matrix.buffer")
        path.write_bytes(data)
        return kind(path, silent=True)


REDUCERS.add("xgboost:DMatrix", _reduce_matrix)
