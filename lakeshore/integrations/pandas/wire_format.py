"""Codec for pandas DataFrame, Series and Index (code 19) as Arrow IPC streams, verified by a round trip.

The stream has one column per DataFrame column (one for a Series, none for an Index), followed by one per
index level. Columns are named by their labels if those are unique strings. A column of Python objects is
stored as strings if possible, and otherwise as packed values. The schema metadata ``lakeshore`` is a packed
dict of what Arrow cannot represent: kind, labels, names, a RangeIndex, freq, attrs, and which columns are
packed. A stream without this metadata is read with `pyarrow.Table.to_pandas`.
"""

from __future__ import annotations

import datetime as dt
import json
import threading
import warnings
from collections.abc import Callable
from typing import Any

import numpy as np
import pandas as pd

from lakeshore.integrations.pyarrow.codecs import decode_arrow, encode_arrow
from lakeshore.wire.codecs import Refused
from lakeshore.wire.values import pack, unpack

_KEY = b"lakeshore"
_LEVEL = "index:"
_MAX_NESTED = 3
_TEXT = frozenset({str, type(None)})
_PLAIN = frozenset({str, bytes, int, bool, type(None)})
_nesting = threading.local()


def encoder(kind: type) -> tuple[int, Callable[[Any], bytes]] | None:
    """Return the codec for DataFrame, Series and Index, or None. Raises `Refused` for other pandas types."""
    if kind is pd.DataFrame or kind is pd.Series or issubclass(kind, pd.Index):
        return 19, encode_pandas
    if kind is pd.Timestamp:
        raise Refused(
            "a pandas Timestamp is not supported; use value.to_pydatetime() or value.to_datetime64() instead"
        )
    if kind is pd.Timedelta:
        raise Refused(
            "a pandas Timedelta is not supported; use value.to_pytimedelta() or value.to_timedelta64() "
            "instead"
        )
    if issubclass(kind, pd.api.extensions.ExtensionArray):
        raise Refused(f"a pandas {kind.__name__} is not supported; use pandas.Series(value) instead")
    if kind in (type(pd.NA), type(pd.NaT)):
        raise Refused(f"a pandas {kind.__name__} is not supported; use None or float('nan') instead")
    return None


def encode_pandas(value: Any) -> bytes:
    """Return the IPC stream of a pandas value. Raises `Refused` if it would not round-trip exactly."""
    try:
        import pyarrow  # noqa: F401 - imported only to give a specific error
    except ImportError:
        raise Refused("serializing a pandas value requires pyarrow; run: pip install pyarrow") from None
    what = f"this pandas {type(value).__name__}"
    try:
        with warnings.catch_warnings(action="ignore"):  # the comparison finds all losses
            body = _encode(value)
            difference = _difference(value, decode_pandas(body))
    except (MemoryError, RecursionError, Refused):
        raise
    except Exception as error:
        raise Refused(
            f"{what} cannot be converted to Arrow exactly ({type(error).__name__}: {error}); {_FIX}"
        ) from error
    if difference:
        raise Refused(f"{what} would change when serialized ({difference}); {_FIX}")
    return body


_FIX = "convert its columns to plain dtypes with value.astype(...), or use value.to_dict('list') instead"


def _encode(value: Any) -> bytes:
    import pyarrow as pa

    index = value if isinstance(value, pd.Index) else value.index
    extra: dict[str, Any] = {"kind": "index", "names": list(index.names)}
    extra["multi"] = isinstance(index, pd.MultiIndex)
    columns: dict[str, Any] = {}
    if isinstance(value, pd.DataFrame):
        extra["kind"] = "frame"
        labels = _arrow_names(value.columns)
        if labels is None:
            labels = [str(n) for n in range(value.shape[1])]
            extra["labels"] = _encode(value.columns)
        columns = {label: value.iloc[:, n] for n, label in enumerate(labels)}
    elif isinstance(value, pd.Series):
        extra |= {"kind": "series", "name": value.name}
        columns = {"0": value}
    if not isinstance(value, pd.Index):
        extra |= {"attrs": value.attrs, "unique": not value.flags.allows_duplicate_labels}
    if type(index) is pd.RangeIndex:
        extra["range"] = range(index.start, index.stop, index.step)
    else:
        extra["freq"] = getattr(getattr(index, "freq", None), "freqstr", None)
        columns |= {f"{_LEVEL}{n}": index.get_level_values(n) for n in range(index.nlevels)}
    if extra["multi"] and _has_own_levels(index):
        extra["levels"] = [_encode(level) for level in index.levels]
    table = pa.Table.from_pandas(
        pd.DataFrame({name: column.array for name, column in columns.items() if column.dtype != object}),
        preserve_index=False,
        nthreads=1,
    )
    arrays = dict(zip(table.column_names, table.columns, strict=True))
    extra |= {"objects": [], "packed": []}
    for name, column in columns.items():
        if column.dtype == object:
            values = column.to_list()
            packed = not _TEXT.issuperset(map(type, values))
            extra["packed" if packed else "objects"].append(name)
            cells = [pack(cell, at=f"{name}[{n}]") for n, cell in enumerate(values)] if packed else values
            arrays[name] = pa.array(cells, pa.large_binary() if packed else pa.large_string())
        elif isinstance(column.dtype, np.dtype) and column.dtype.kind == "f":
            arrays[name] = pa.array(column.to_numpy(), from_pandas=False)  # keeps the bits of a NaN
    if offsets := _fixed_offsets(columns):
        extra["offsets"] = offsets
    metadata = {**(table.schema.metadata or {}), _KEY: pack(extra)}
    return encode_arrow(pa.table({name: arrays[name] for name in columns}).replace_schema_metadata(metadata))


def _fixed_offsets(columns: dict[str, Any]) -> dict[str, dt.timedelta]:
    """Return the offsets of the `datetime.timezone` objects that would be read back as those of pytz."""
    if not pd.__version__.startswith("2."):
        return {}
    zones = {name: getattr(column.dtype, "tz", None) for name, column in columns.items()}
    offsets = {name: zone.utcoffset(None) for name, zone in zones.items() if type(zone) is dt.timezone}
    return {name: offset for name, offset in offsets.items() if offset}


def _has_own_levels(index: Any) -> bool:
    """Return whether a MultiIndex has unsorted or unused labels in its levels, which `unstack` observes."""
    used = index.remove_unused_levels()
    return used.levshape != index.levshape or not all(level.is_monotonic_increasing for level in index.levels)


def _arrow_names(labels: pd.Index) -> list[str] | None:
    """Return the column labels if they can be the names of Arrow columns, else None."""
    names = list(labels)
    if not names or type(labels) is not pd.Index or labels.name is not None or not labels.is_unique:
        return None
    valid = all(type(name) is str and not name.startswith(_LEVEL) for name in names)
    return names if valid and pd.Index(names).dtype == labels.dtype else None


def decode_pandas(body: Any) -> Any:
    """Return the DataFrame, Series or Index of a stream."""
    level = getattr(_nesting, "level", 0)
    if level >= _MAX_NESTED:  # labels and attrs may contain DataFrames, and each level uses C stack
        raise ValueError(
            "pandas objects are nested too deeply inside each other's labels or attrs: the limit is "
            f"{_MAX_NESTED} levels"
        )
    _nesting.level = level + 1
    try:
        table = decode_arrow(body)
        _check_types(table.schema)
        packed = (table.schema.metadata or {}).get(_KEY)
        with warnings.catch_warnings(action="ignore"):
            if packed is None:
                return table.to_pandas(use_threads=False).copy()
            return _decode(table, unpack(packed))
    finally:
        _nesting.level = level


def _decode(table: Any, extra: dict[str, Any]) -> Any:
    objects = [*extra["objects"], *extra["packed"]]
    plain = table.drop_columns(objects).to_pandas(use_threads=False).copy()
    columns: dict[str, Any] = {}
    for name in table.column_names:
        if name in objects:
            cells = table.column(name).to_pylist()
            values = np.empty(len(cells), dtype=object)
            values[:] = [unpack(cell) for cell in cells] if name in extra["packed"] else cells
            columns[name] = pd.Series(values, dtype=object)
        else:
            columns[name] = plain[name]
    for name, offset in extra.get("offsets", {}).items():
        columns[name] = columns[name].dt.tz_convert(dt.timezone(offset))
    levels = [columns.pop(name) for name in list(columns) if name.startswith(_LEVEL)]
    index = _index(levels, extra)
    index.names = extra["names"]
    kind = extra["kind"]
    if kind == "index":
        return index
    value: Any
    if kind == "series":
        value = columns["0"].set_axis(index)
        value.name = extra["name"]
    else:
        value = pd.DataFrame(dict(enumerate(columns.values())), index=None if columns else index)
        value.index = index
        value.columns = decode_pandas(extra["labels"]) if "labels" in extra else pd.Index(list(columns))
    value.attrs = dict(extra["attrs"])
    return value.set_flags(allows_duplicate_labels=False) if extra["unique"] else value


def _index(levels: list[Any], extra: dict[str, Any]) -> Any:
    if not levels:
        steps = extra["range"]
        return pd.RangeIndex(steps.start, steps.stop, steps.step)
    if "levels" in extra:
        labels = [decode_pandas(body) for body in extra["levels"]]
        codes = [own.get_indexer(values) for own, values in zip(labels, levels, strict=True)]
        return pd.MultiIndex(labels, codes)
    if extra["multi"]:
        return pd.MultiIndex.from_arrays(levels)
    index = pd.Index(levels[0], dtype=object if levels[0].dtype == object else None)
    if extra["freq"] is not None and not isinstance(index, pd.PeriodIndex):
        index.freq = extra["freq"]
    return index


def _check_types(schema: Any) -> None:
    from pyarrow import types

    columns = json.loads((schema.metadata or {}).get(b"pandas", b"{}")).get("columns", [])
    dtypes = {column["field_name"]: column["numpy_type"] for column in columns}
    for field in schema:
        _check_type(field.type, nested=False)
        if types.is_dictionary(field.type) and "int" not in dtypes.get(field.name, "int"):
            raise ValueError(
                "a pandas column is stored as categorical, but its metadata specifies another dtype"
            )


def _check_type(kind: Any, *, nested: bool) -> None:
    """Raise `ValueError` for an Arrow type whose values may take far more memory than its bytes."""
    from pyarrow import types

    if types.is_run_end_encoded(kind) or str(kind).endswith("_view") or "_view<" in str(kind):
        raise ValueError(f"a pandas column of Arrow type {kind} cannot be decoded safely")
    if nested and types.is_dictionary(kind):
        raise ValueError(
            f"a pandas column that contains the nested Arrow type {kind} cannot be decoded safely"
        )
    for child in _children(kind):
        _check_type(child, nested=True)


def _children(kind: Any) -> list[Any]:
    from pyarrow import BaseExtensionType, types

    if isinstance(kind, BaseExtensionType):
        return [kind.storage_type]
    if types.is_dictionary(kind):
        return [kind.value_type]
    return [kind.field(n).type for n in range(kind.num_fields)]


def _difference(a: Any, b: Any) -> str | None:
    """Describe how the round-tripped value `b` differs from `a`, or return None if they are the same."""
    if type(a) is not type(b):
        return f"it would become a {type(b).__name__}"
    if isinstance(a, pd.Index):
        return _index_difference(a, b)
    index = _index_difference(a.index, b.index)
    if index:
        return f"its index: {index}"
    if isinstance(a, pd.Series):
        return _column_difference(a, b) or (None if _same_label(a.name, b.name) else "its name")
    columns = _index_difference(a.columns, b.columns)
    if columns:
        return f"its column labels: {columns}"
    for n, label in enumerate(a.columns):
        column = _column_difference(a.iloc[:, n], b.iloc[:, n])
        if column:
            return f"column {label!r}: {column}"
    return None


def _index_difference(a: Any, b: Any) -> str | None:
    if type(a) is not type(b):
        return f"{type(a).__name__} becomes {type(b).__name__}"
    if len(a.names) != len(b.names) or not all(map(_same_label, a.names, b.names)):
        return f"names {list(a.names)} become {list(b.names)}"
    if getattr(a, "freq", None) != getattr(b, "freq", None):
        return f"freq {a.freq} becomes {b.freq}"
    if isinstance(a, pd.RangeIndex):
        return None if (a.start, a.stop, a.step) == (b.start, b.stop, b.step) else f"{a} becomes {b}"
    if isinstance(a, pd.MultiIndex):  # each level has a name, so both have the same number
        parts = ((a.get_level_values(n), b.get_level_values(n)) for n in range(a.nlevels))
        return next(filter(None, (_index_difference(x, y) for x, y in parts)), None)
    return _column_difference(a.to_series(), b.to_series())


def _column_difference(a: Any, b: Any) -> str | None:
    if a.dtype != b.dtype or type(a.dtype) is not type(b.dtype):
        return f"dtype {a.dtype} becomes {b.dtype}"
    if len(a) != len(b):
        return f"length {len(a)} becomes {len(b)}"
    if a.dtype == object:
        return None if all(map(_same_label, a.to_numpy(), b.to_numpy())) else "values in an object dtype"
    if isinstance(a.dtype, np.dtype):
        return None if a.to_numpy().tobytes() == b.to_numpy().tobytes() else "values"
    if isinstance(a.dtype, pd.CategoricalDtype):
        categories = _index_difference(a.cat.categories, b.cat.categories)
        same = a.cat.ordered == b.cat.ordered and bool(
            (a.cat.codes.to_numpy() == b.cat.codes.to_numpy()).all()
        )
        return f"categories: {categories}" if categories else None if same else "values"
    return None if a.array.equals(b.array) else "values"


def _same_label(a: Any, b: Any) -> bool:
    if type(a) is not type(b):
        return False
    return bool(a == b) if type(a) in _PLAIN else repr(a) == repr(b)
