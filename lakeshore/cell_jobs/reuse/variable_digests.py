"""The form in which the identity of a job has its environment variables."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from lakeshore.base.credentials import is_possible_credential
from lakeshore.cells.settings.environment import slow_digest

# These two patterns are a stored format. The keys of studies, and the identities of cells, have a digest for
# each variable that they match. If it became a plain value, no job of an earlier release would be reused.
_DIGESTED_NAME: Final = re.compile(
    r"TOKEN(?!IZER)|SECRET|PASS(?:W|PHRASE|$|_)|PWD$|KEY|CREDENTIAL|AUTH|COOKIE|SESSION|PRIVATE|DSN|WEBHOOK|"
    r"SIGNATURE|(?:^|_)(?:PAT|PIN|PW)(?:$|_)",
    re.IGNORECASE,
)
_DIGESTED_VALUE: Final = re.compile(
    r"://[^/@\s]*@|(?i:password|pwd|token|key|sig)\w*\W?[=:]"
    r"|\A(?![/~.])(?s:.*?)(?:[A-Za-z0-9+]{16}|(?=.*\d)(?=.*[A-Za-z])\S{20})"
)


def digests_of(variables: Mapping[str, str | None]) -> dict[str, bytes]:
    """Return the digests that replace the values of some variables, among them all possible credentials."""
    return {
        name: slow_digest(name, value)
        for name, value in variables.items()
        if value
        and (
            _DIGESTED_NAME.search(name)
            or _DIGESTED_VALUE.search(value)
            or is_possible_credential(name, value)
        )
    }
