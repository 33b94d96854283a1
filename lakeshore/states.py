"""The states of a job, and all transitions between them."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum
from typing import Final


class State(StrEnum):
    """The state of a job. A running job remains `RUNNING` when its lease expires."""

    QUEUED = "queued"
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"


TERMINAL: Final = frozenset({State.SUCCEEDED, State.FAILED, State.CANCELLED})
"""The states of finished jobs. Only `requeue` moves a job out of them."""


def parse_states(text: str, allowed: Collection[State] = tuple(State)) -> list[State]:
    """Parse a list of states such as ``"Failed"`` or ``"failed,cancelled"``, or raise `ValueError`."""
    words = re.split(r"[\s,]+", text.strip(" ,").lower().replace("canceled", "cancelled"))
    if unknown := [word for word in words if word not in allowed]:
        raise ValueError(
            f"invalid state {unknown[0]!r}. Expected one or more of {', '.join(sorted(allowed))}, separated "
            "by commas"
        )
    return [State(word) for word in dict.fromkeys(words)]


@dataclass(frozen=True, slots=True)
class Transition:
    """A transition from one of `sources` to `target`, made by the plane method `verb`.

    `nack` has three transitions, depending on its `retry` argument and on whether the attempt was
    interrupted. If `guarded` is true, the caller must hold the claim: its worker id must match, and so must
    its fence if it passes one.
    """

    verb: str
    sources: frozenset[State]
    target: State
    guarded: bool = False


_RUNNING: Final = frozenset({State.RUNNING})
_OPEN: Final = frozenset({State.QUEUED, State.RUNNING})

TRANSITIONS: Final = (
    Transition("submit", frozenset(), State.QUEUED),
    Transition("claim", _OPEN, State.RUNNING),
    Transition("heartbeat", _RUNNING, State.RUNNING, guarded=True),
    Transition("ack", _RUNNING, State.SUCCEEDED, guarded=True),
    Transition("nack_retry", _RUNNING, State.QUEUED, guarded=True),
    Transition("nack_fail", _RUNNING, State.FAILED, guarded=True),
    Transition("nack_cancel", _RUNNING, State.CANCELLED, guarded=True),
    Transition("release", _RUNNING, State.QUEUED, guarded=True),
    Transition("hold", _OPEN, State.QUEUED),
    Transition("fail_dependent", frozenset({State.QUEUED}), State.FAILED),
    Transition("cancel", _OPEN, State.CANCELLED),
    Transition("withdraw", frozenset({State.QUEUED}), State.CANCELLED),
    Transition("requeue", frozenset({State.FAILED, State.CANCELLED}), State.QUEUED),
)
"""All transitions; `tests/repository/test_states_sql.py` checks the .sql files against them."""
