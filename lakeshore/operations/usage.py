"""Error messages for a wrong number of arguments, shared by the command line and the magics."""

from __future__ import annotations

from collections.abc import Sequence


def missing_arguments(names: Sequence[str], program: str) -> str:
    """Return the message for omitted arguments. `program` is ``lakeshore`` or ``%lakeshore``."""
    text = f"the required argument {names[0]} is missing."
    if len(names) > 1:
        text = f"the required arguments {' and '.join(names)} are missing."
    if "REF" in names:
        text += f" REF is a job id, its start or end, or a job name. To list jobs, run: {program} ls."
    return text


def extra_argument(word: str, names: Sequence[str]) -> str:
    """Return the message for an argument that follows a command's positional arguments, `names`."""
    expected = f"only {' and '.join(names)}" if names else "no positional arguments"
    return (
        f"unknown argument {word!r}: expected {expected}. Remove the extra argument, or use quotes if it is "
        "part of a value that contains spaces."
    )
