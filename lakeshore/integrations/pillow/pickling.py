"""Pickle an animated image as its file."""

from __future__ import annotations

import io
import sys
from typing import Any

from lakeshore.cells.opened import reducers as opened
from lakeshore.cells.pickling.reducers import REDUCERS, Pickler
from lakeshore.cells.pickling.reductions import Reduction
from lakeshore.cells.resume.obstacles import Obstacle


def _reduce_image(image: Any, pickler: Pickler) -> Reduction | None:
    """Reduce an image that has several frames, since its own pickle has only the present one."""
    file = vars(image).get("_fp")
    if type(file) is not io.BufferedReader or file.closed or not getattr(image, "is_animated", False):
        return None
    try:
        source = opened.source_of_file(pickler, file)
    except Obstacle:
        return None
    if source is None or _is_edited(image, file):
        return None
    return opened.at(image.tell(), opened.open_with, "PIL.Image", "open", source, {})


def _is_edited(image: Any, file: io.BufferedReader) -> bool:
    position = file.tell()
    original = sys.modules["PIL.Image"].open(file)
    original.seek(image.tell())
    pixels = original.tobytes()
    file.seek(position)
    return bool(image.tobytes() != pixels)


REDUCERS.add("PIL.ImageFile:ImageFile", _reduce_image)
