"""Tells the user of a job which globals its spares lack, because they may be credentials.

`Project.withheld` has, for each such spare, the names that were left out. A definition or a variable that is
left out as a whole has its own name there.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Mapping
from typing import Final

from lakeshore.base.text import some

_REMEDY: Final = "To store it with the job, mention it in the job's function"


def note_for(spare: str, names: list[str]) -> str:
    """Return the note for a job that has looked up a spare, which lacks these names."""
    if names == [spare]:
        return _not_sent(spare)
    lacking = some([f"`{name}`" for name in names])
    return f"`{spare}` was sent without {lacking}, which may contain a credential. {_REMEDY}"


def explain(error: BaseException, withheld: Mapping[str, list[str]]) -> None:
    """Add a note to a job's error for each withheld name that the error or one of its causes quotes."""
    if not withheld:
        return
    with contextlib.suppress(Exception, SystemExit):  # a user's exception may raise anything
        quoted = {word for each in _chain_of(error) for word in re.findall(r"'(\w+)['.]", str(each))}
        for name in sorted({name for names in withheld.values() for name in names}):
            if name.rpartition(".")[2] in quoted:
                error.add_note(f"lakeshore: {_not_sent(name)}.")


def _chain_of(error: BaseException | None) -> Iterator[BaseException]:
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _not_sent(name: str) -> str:
    return (
        f"`{name}` was not sent to the worker: it may contain a credential, and the job's function does not "
        f"refer to it by name. {_REMEDY}"
    )
