"""Find the values of a module that `run` can neither send, nor show to be unchanged."""

from __future__ import annotations

from lakeshore.cells.clients.kinds import CLIENTS
from lakeshore.cells.trained.left_behind import CanSend
from lakeshore.functions.project import guesses
from lakeshore.functions.project.module_origins import origin_of


def unverified(name: str, can_send: CanSend) -> list[str]:
    """Return their full names. A client is not among them, since each process creates its own."""
    origin = origin_of(name)
    names = []
    for place in origin.places():
        recorded = origin.fingerprints.get(place.path)
        if recorded is None or recorded.is_complete or CLIENTS.for_class(type(place.value)) is not None:
            continue
        if guesses.is_doubtful(origin, place) and not origin.is_changed(place) and not can_send(place.value):
            names.append(f"{name}.{place.path}")
    return names
