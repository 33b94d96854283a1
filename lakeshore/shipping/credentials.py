"""Recognize the names of files that hold passwords, tokens or keys."""

from __future__ import annotations

import re
from typing import Final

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


def may_be_credential(name: str) -> bool:
    """Return whether the relative path of a file suggests that it has a password, a token or a key."""
    return _CREDENTIAL.search(name) is not None


def is_credential(name: str) -> bool:
    """Return whether a path has a name that data rarely has: ``hf_token.txt``, but not ``token_ids.npy``."""
    return not name.endswith(".py") and _CERTAIN_CREDENTIAL.search(name) is not None
