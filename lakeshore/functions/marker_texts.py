"""Keeps the identity of the markers that are strings, such as `argparse.SUPPRESS`.

A pickler has no cheap hook for strings. But it refers to one that it has seen by its number in the memo. So a
pickle that needs such a marker begins by loading the library's string into the memo.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Sequence
from typing import Final

from lakeshore.base.integrations.features import Feature
from lakeshore.functions.markers import Place

TEXT_MARKERS: Final = Feature[Place]("functions")
"""The strings that a library or its users compare with ``is``."""
_OF_PYTHON: Final = (Place("argparse", ("SUPPRESS",)),)


def places() -> list[Place]:
    """Return the places of the markers of the loaded libraries."""
    return [*_OF_PYTHON, *TEXT_MARKERS.active()]


def found_in(pickler: pickle.Pickler, file: io.BytesIO) -> list[Place]:
    """Return the markers among the strings that a pickler has written to a file."""
    texts = {place: place.read() for place in (*_OF_PYTHON, *TEXT_MARKERS.active())}
    data = file.getvalue()
    likely = [place for place, text in texts.items() if type(text) is str and text.encode() in data]
    memo = pickler.memo.copy() if likely else {}  # the copy is slow, and rarely needed
    return [place for place in likely if id(texts[place]) in memo]


def announce(places: Sequence[Place], pickler: pickle.Pickler, file: io.BytesIO) -> None:
    """Let an unused pickler refer to these markers by name."""
    if not places:
        return
    file.write(pickle.PROTO + bytes([5]))
    names = (f"{module}\n{name}\n".encode() for module, (name,) in places)
    file.writelines(pickle.GLOBAL + name + pickle.MEMOIZE + pickle.POP for name in names)
    texts = [place.read() for place in places]
    pickler.memo = {id(text): (number, text) for number, text in enumerate(texts)}
