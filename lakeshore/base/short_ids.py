"""The short form of job ids, for text that people read."""

from __future__ import annotations

import re
from typing import Final

# The end is kept, since jobs that were submitted in the same millisecond differ only there.
_ID: Final = re.compile(
    r"""(?<![\w.:/\\'"-])[0-7][0-9A-HJKMNP-TV-Z]{17}([0-9A-HJKMNP-TV-Z]{8})(?![.:]?[\w/\\-])"""
)


def shorten_ids(text: str) -> str:
    """Replace each generated job id with its last eight characters, which commands and queues accept.

    An id within a path or a longer name stays whole. So does one in quotes, which may be part of a program.
    """
    return _ID.sub(r"\1", text)
