"""Codes that open the web page by a link, in place of a token, which histories and logs would keep."""

from __future__ import annotations

import secrets
import time
from typing import Final

CODE_SECONDS: Final = 300.0
"""How long a code is valid."""
_MOST: Final = 1000


class EntryCodes:
    """The codes of one server, each for one use."""

    def __init__(self) -> None:
        self._tokens: dict[str, tuple[float, str]] = {}

    def issue(self, token: str) -> str:
        """Return a code that stands for a token."""
        now = time.monotonic()
        valid = [(code, each) for code, each in self._tokens.items() if each[0] > now]
        self._tokens = dict(valid[-_MOST:])
        code = secrets.token_urlsafe(32)
        self._tokens[code] = (now + CODE_SECONDS, token)
        return code

    def redeem(self, code: str) -> str | None:
        """Return the token of a code, which is void from then on; None for one that is not valid."""
        until, token = self._tokens.pop(code, (0.0, None))
        return token if until > time.monotonic() else None
