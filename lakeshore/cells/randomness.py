"""One rule for random numbers: the first job gets each generator's state, and all others a derived one."""

from __future__ import annotations

import random  # noqa: TID251 - the user's generators are the subject
import sys
from collections.abc import Iterable, Sequence
from typing import Any

from lakeshore.cells import generators
from lakeshore.cells.generators import OBJECTS, derived_seed


def numbers_among(objects: Sequence[Any]) -> list[int]:
    """Return the indexes of the generators among some objects."""
    kinds = {kind for kind in set(map(type, objects)) if is_generator(kind)}
    return [n for n, each in enumerate(objects) if type(each) in kinds] if kinds else []


def is_generator(kind: type) -> bool:
    """Return whether a class is that of random generators with a state."""
    if issubclass(kind, random.Random):
        return not issubclass(kind, random.SystemRandom)
    return OBJECTS.for_class(kind) is not None


def move_on(objects: Iterable[Any], branch: object) -> None:
    """Give the global generators and these others states that depend only on their own and on `branch`."""
    generators.move_on(branch)
    for each in objects:
        if isinstance(each, random.Random):
            each.seed(derived_seed(each.getstate(), branch))
        elif (move := OBJECTS.for_class(type(each))) is not None:
            move(each, branch)


def move_notebook_on(objects: Sequence[Any]) -> None:
    """Keep a submitter from repeating the numbers of the jobs that have got these objects."""
    move_on([objects[n] for n in numbers_among(objects)], "submitter")


def seeded() -> set[str]:
    """Return the modules whose global generator has a seed."""
    return {name for name in generators.loaded() if _is_seeded(name)}


def is_any_seeded(with_libraries: bool) -> bool:
    """Return whether Python's generator has a seed, or perhaps that of a library."""
    return any(map(_is_seeded, generators.loaded() if with_libraries else ["random"]))


def _is_seeded(name: str) -> bool:
    if name != "random":
        return generators.shows_seed(name)
    shell = getattr(sys.modules.get("IPython"), "get_ipython", bool)()
    session = getattr(shell, "_lakeshore_session", None)
    # There is no record of a script, or of the statement that is running, such as a loop over seeds.
    return bool(session and session.light.is_seeded(name)) or generators.follows_from_seed(random.getstate())
