"""The files that do not leave this machine merely because they are near a job's notebook."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from lakeshore.shipping.credentials import may_be_credential
from lakeshore.shipping.git_trees.git import ignored_among

_PERSONAL: Final = ("Desktop", "Documents", "Downloads", "Dropbox", "OneDrive")
_SHARED: Final = ("/tmp", "/private/tmp", "/content/drive/MyDrive")  # noqa: S108 - they are only compared


def is_project(folder: Path) -> bool:
    """Return whether the files in a directory belong together, unlike those of a home directory."""
    home = Path(os.path.expanduser("~"))  # noqa: PTH111 - it raises no error
    is_personal = home.is_relative_to(folder) or (folder.parent == home and folder.name in _PERSONAL)
    return not is_personal and str(folder) not in _SHARED


def without_private(folder: Path, names: list[str]) -> list[str]:
    """Return the files that neither look like credentials nor are ignored by git."""
    names = [name for name in names if not may_be_credential(name)]
    inside = [name for name in names if not name.startswith("../")]
    ignored = ignored_among(folder, inside)
    return [name for name in names if name not in ignored]
