"""`BasePlane`: argument validation for all of lakeshore's planes, and their optional capabilities."""

from lakeshore.planes.base.journals import (
    ANSWER_BYTES,
    FRAME_BYTES,
    OUTLINED_BYTES,
    Newest,
    newest_of_each,
    small_envelope,
)
from lakeshore.planes.base.plane import (
    BasePlane,
    capabilities,
    end_each,
    existing_row,
    stores_content,
)

__all__ = [
    "ANSWER_BYTES",
    "FRAME_BYTES",
    "OUTLINED_BYTES",
    "BasePlane",
    "Newest",
    "capabilities",
    "end_each",
    "existing_row",
    "newest_of_each",
    "small_envelope",
    "stores_content",
]
