"""Issue warnings that point at the user's code, however deep in lakeshore they arise."""

from __future__ import annotations

import os
import sys
import warnings
from pathlib import Path
from typing import Final

_PACKAGE: Final = str(Path(__file__).parents[1]) + os.sep


def warn_user(text: str, category: type[Warning] = UserWarning) -> None:
    """Issue a warning for the first stack frame outside lakeshore."""
    frame = sys._getframe(1)
    level = 2
    while frame.f_back is not None and frame.f_code.co_filename.startswith(_PACKAGE):
        frame = frame.f_back
        level += 1
    warnings.warn(text, category, stacklevel=level)
