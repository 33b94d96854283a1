"""Where a job comes from: the notebook, the cell and the folder, which the magics record in its envelope."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from lakeshore import settings
from lakeshore.planes.place import environment_id, machine_id


def notebook_path(shell: Any) -> str | None:
    """Return the path of the notebook that this kernel belongs to, or None where its host does not say."""
    names = shell.user_ns
    path = (
        settings.running_notebook()
        or names.get("__vsc_ipynb_file__")  # VS Code
        or names.get("__session__")  # ipykernel 6.22 and later
        or os.environ.get("JPY_SESSION_NAME")  # Jupyter Server 2
    )
    return path if isinstance(path, str) and path.isprintable() and path.endswith(".ipynb") else None


def _folder() -> str | None:
    """Return the working directory; None where it is gone, or its name is no valid text."""
    try:
        return str(Path.cwd()).encode().decode()
    except (OSError, UnicodeError):
        return None


def origin(shell: Any, *, number: str, source: str) -> dict[str, Any]:
    """Return the ``origin`` in the options of a job that a cell submits.

    Parameters
    ----------
    number : str
        The cell's execution count.
    source : str
        The cell as it was written, with the line of the magic.
    """
    return {
        "notebook": notebook_path(shell),
        "cell": number,
        "source": source,
        "folder": _folder(),
        "machine": machine_id(),
        "environment": environment_id(),
    }
