"""Give an owner's job a home directory of its own under the account of a shared worker."""

from __future__ import annotations

import contextlib
import os
import site
from typing import Final

from lakeshore import settings
from lakeshore.outputs.owner_folders import OwnerFolder

_IN_HOME: Final = ("XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME")
"""Without these variables, programs use directories below HOME."""


def enter_home(owner: str) -> None:
    """Set the variables by which libraries and programs find their logins. The process restores them."""
    home = OwnerFolder(owner).path / "home"
    with contextlib.suppress(OSError):  # a job may well do without it
        for folder in (*reversed(home.parents[:3]), home):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    # These two follow from the account's home, and still apply.
    os.environ["LAKESHORE_HOME"] = str(settings.home())
    os.environ["PYTHONUSERBASE"] = site.getuserbase()
    for name in _IN_HOME:
        os.environ.pop(name, None)
    os.environ["HOME"] = str(home)
    # HF_HOME may be a cache of models for everybody, which would otherwise have the token too.
    os.environ["HF_TOKEN_PATH"] = str(home / ".cache/huggingface/token")
