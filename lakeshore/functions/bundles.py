"""Combines the small buffers of a pickle into one buffer that may be large enough to be stored as content."""

from __future__ import annotations

import pickle
from typing import Any, Final

from lakeshore.wire.codecs import LoadsAs, load_pickle
from lakeshore.wire.large import LARGE
from lakeshore.wire.pieces import Segmented

LEAST_BYTES: Final = LARGE // 8
"""Less than this of a large value may be stored again with each job."""
_ALIGNMENT: Final = 64


def bundled(data: bytes, buffers: list[memoryview]) -> tuple[bytes, list[memoryview]]:
    """Return a pickle equivalent to `data` with `buffers`, and its own buffers."""
    bundle = Segmented()
    places = list[Any]()
    for view in buffers:
        if view.nbytes >= LARGE:
            places.append(pickle.PickleBuffer(view))
        else:
            bundle += bytes(-len(bundle) % _ALIGNMENT)
            bundle.cuts.append(len(bundle))
            places.append((len(bundle), view.nbytes))
            bundle += view
    outside = [view for view in buffers if view.nbytes >= LARGE]
    if len(bundle) >= LEAST_BYTES:
        outside.insert(0, memoryview(bundle))
    outer = pickle.dumps(
        LoadsAs(load_bundled, (data, pickle.PickleBuffer(bundle), places)),
        5,
        buffer_callback=lambda buffer: buffer.raw().nbytes < LEAST_BYTES,
    )
    return outer, outside


def load_bundled(data: bytes, bundle: Any, places: list[Any]) -> Any:
    """Load a pickle whose small buffers are ``(start, size)`` slices of `bundle`.

    Stored pickles refer to this function by name.
    """
    view = memoryview(bundle)
    return load_pickle(data, [view[at[0] : sum(at)] if type(at) is tuple else at for at in places])
