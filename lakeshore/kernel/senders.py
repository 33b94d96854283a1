"""Tell the cells of ``lakeshore kernel run`` from those of a notebook.

Each such command is a client session of its own. Stored messages have the session of their request, so they
need no further mark. The JupyterLab extension has the same prefix in ``relay.js``.
"""

from __future__ import annotations

from typing import Final

SHELL_PREFIX: Final = "lakeshore-shell-"


def is_shell(session: object) -> bool:
    """Return whether a session is that of a command in a shell."""
    return isinstance(session, str) and session.startswith(SHELL_PREFIX)
