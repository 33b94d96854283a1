"""Pickle an animated image as its file, and save an unread one without decoding it."""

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
    is_unread = vars(image).get("_im", vars(image).get("im")) is None
    if is_unread and pickler.table.reduce_live is not None:
        # It is saved by its structure, unless it has a native decoder, as for WebP.
        has_structure = pickler.table.refine is not None and "_decoder" not in vars(image)
        can_reopen = not has_structure and image.fp and pickler.can_send(image.fp)
        return opened.at(image.tell(), sys.modules["PIL.Image"].open, image.fp) if can_reopen else None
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
