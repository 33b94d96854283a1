"""The files that do not leave this machine merely because they are near a job's notebook."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from lakeshore.shipping.git_trees.git import ignored_among

_CREDENTIAL: Final = re.compile(
    r"""
    secret | credential | passw(or)?d | api.?key | service.?account | adminsdk
    | (?<![a-z]) (token|keys?|auth|cookies|kaggle\.json|kubeconfig|id_(rsa|dsa|ecdsa|ed25519)) (?![a-z])
    | \. (pem|p12|pfx|ppk|jks|kdbx|ovpn|env|tfstate|tfvars) $
    """,
    re.IGNORECASE | re.VERBOSE,
)
_CERTAIN_CREDENTIAL: Final = re.compile(
    r"""
    (^|/) (secrets?|credentials?) / | client_secret | adminsdk
    | ( secrets? | credentials? | passw(or)?ds? | api.?keys? | service.?account
      | (^|/|access.|api.|auth.|hf.) token ) (\.(json|ya?ml|toml|ini|cfg|txt))? $
    | (^|/) (kaggle\.json|kubeconfig|id_(rsa|dsa|ecdsa|ed25519)) $
    | \. (key|pem|p12|pfx|ppk|jks|kdbx|ovpn|env|tfstate|tfvars) $
    """,
    re.IGNORECASE | re.VERBOSE,
)
_PERSONAL: Final = ("Desktop", "Documents", "Downloads", "Dropbox", "OneDrive")
_SHARED: Final = ("/tmp", "/private/tmp", "/content/drive/MyDrive")  # noqa: S108 - they are only compared


def may_be_credential(name: str) -> bool:
    """Return whether the relative path of a file suggests that it has a password, a token or a key."""
    return _CREDENTIAL.search(name) is not None


def is_credential(name: str) -> bool:
    """Return whether a path has a name that data rarely has: ``hf_token.txt``, but not ``token_ids.npy``."""
    return _CERTAIN_CREDENTIAL.search(name) is not None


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
