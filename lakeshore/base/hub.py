"""Recognize a JupyterHub: https://jupyterhub.readthedocs.io/en/stable/reference/spawners.html."""

from __future__ import annotations

import os


def hub_path() -> str | None:
    """Return the address of this user's server on JupyterHub or Binder, or None elsewhere.

    If the hub does not provide its public address, only the path is returned.
    """
    path = os.environ.get("JUPYTERHUB_PUBLIC_URL") or os.environ.get("JUPYTERHUB_SERVICE_PREFIX")
    return f"{path.rstrip('/')}/" if path else None


def address_of(port: int | str) -> str:
    """Return the address at which the user's browser finds a port of Jupyter's machine."""
    base = hub_path()
    return f"{base}proxy/{port}/" if base else f"http://localhost:{port}"
