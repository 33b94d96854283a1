"""Find the notebook that this process belongs to."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, Final

from lakeshore import settings
from lakeshore.base.file_names import is_usable_path

SESSION_VARIABLE: Final = "JPY_SESSION_NAME"
"""Jupyter Server 2 sets it. The worker processes that stop with a kernel have it too."""


def notebook_in(names: Mapping[str, Any]) -> str | None:
    """Return the notebook's path, given the kernel's variables, or None if the front end provides none."""
    path = (
        settings.running_notebook()
        or names.get("__vsc_ipynb_file__")  # VS Code
        or names.get("__session__")  # ipykernel 6.22 and later
        or os.environ.get(SESSION_VARIABLE)
    )
    return path if isinstance(path, str) and is_usable_path(path) and path.endswith(".ipynb") else None
