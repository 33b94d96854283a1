"""The planes that others can write to, and whose variables the user has agreed to load."""

from __future__ import annotations

from pathlib import Path

from lakeshore import settings
from lakeshore.planes.contract import Plane


def consent_file() -> Path:
    """Return the file that has a line for each such plane."""
    return settings.read().home / "allowed-planes.txt"


def has_consent(plane: Plane) -> bool:
    """Whether variables of this plane may be loaded: only this user writes to it, or has agreed."""
    if plane.trusted:
        return True
    try:
        return repr(plane) in consent_file().read_text("utf-8").splitlines()
    except FileNotFoundError:
        return False


def give_consent(plane: Plane) -> None:
    """Record that variables of this plane may be loaded from now on."""
    if not has_consent(plane):
        file = consent_file()
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with file.open("a", encoding="utf-8") as opened:
            opened.write(f"{plane!r}\n")
