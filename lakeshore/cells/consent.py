"""Record the shared planes from which the user has agreed to load pickled variables."""

from __future__ import annotations

from pathlib import Path

from lakeshore import settings
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import VARIABLES_SUFFIX, Plane


def consent_file() -> Path:
    """Return the file that lists the allowed planes, one per line."""
    return settings.read().home / "allowed-planes.txt"


def has_consent(plane: Plane, id: str | None = None) -> bool:
    """Return whether variables may be loaded: only this user can write to the plane, or the user has agreed.

    With `id`, check the variables of that job, which may have been written through a server. Read them first.
    """
    if id is None:
        return plane.trusted or _is_recorded(plane)
    return capabilities(plane).is_own(id + VARIABLES_SUFFIX) or _is_recorded(plane)


def _is_recorded(plane: Plane) -> bool:
    try:
        return repr(plane) in consent_file().read_text("utf-8").splitlines()
    except FileNotFoundError:
        return False


def give_consent(plane: Plane) -> None:
    """Record that variables of this plane may be loaded from now on."""
    if not _is_recorded(plane):
        file = consent_file()
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with file.open("a", encoding="utf-8") as opened:
            opened.write(f"{plane!r}\n")
