"""Carries the values of an experiment's configuration, which a library keeps for the whole process.

A job must never run with a default in place of such a value. One that cannot be stored therefore arrives as
`WITHHELD`, and the integration raises `refusal` when the job reads it.
"""

from __future__ import annotations

from typing import Any, Final

from lakeshore.base.credentials import is_possible_credential
from lakeshore.errors import TransportError

Stored = tuple[Any, ...]
"""A value as a tuple of one item, or `WITHHELD`."""
WITHHELD: Final[Stored] = ()

_LARGEST_BYTES: Final = 64 * 1024


def stored(name: str, value: object) -> Stored:
    """Return the form in which a named value is part of a setting."""
    from lakeshore.functions.pickler import size_of  # `%load_ext lakeshore` must not wait for cloudpickle

    is_small = type(value) in (bool, float, type(None)) or 0 < size_of(value) <= _LARGEST_BYTES
    return (value,) if is_small and not is_possible_credential(name, value) else WITHHELD


def refusal(subject: str) -> TransportError:
    """Return the error for code that reads a value which was `WITHHELD`."""
    return TransportError(
        f"{subject} was not copied from the process that set it, because its value may be a credential, is "
        "large, or cannot be pickled. Set it in the code that uses it, for example from an environment "
        "variable."
    )
