"""Collect the rules of the plane contract, and run them against a plane. Each rule is one function."""

from __future__ import annotations

import contextlib
import traceback
from collections.abc import Callable, Iterable
from typing import NamedTuple

from lakeshore.conformance import (
    checkpoints,
    content,
    endings,
    jobs,
    journal,
    limits,
    order,
    owners,
    reads,
    search,
)
from lakeshore.conformance.case import Case, NotApplicable
from lakeshore.planes.contract import Plane


class Outcome(NamedTuple):
    """The result of one rule: its name, whether the plane passed, and the reason if it failed."""

    rule: str
    ok: bool
    detail: str


def rules() -> dict[str, Callable[[Case], None]]:
    """Return all rules by name. Each rule's docstring states what it requires."""
    return {
        name: value
        for module in (jobs, endings, reads, journal, checkpoints, order, limits, search, content, owners)
        for name, value in vars(module).items()
        if callable(value) and getattr(value, "__module__", None) == module.__name__ and name[0] != "_"
    }


def check(
    make_plane: Callable[[], Plane],
    *,
    only: Iterable[str] | None = None,
    as_user: Callable[[str], Plane] | None = None,
) -> list[Outcome]:
    """Run the conformance rules, each against a plane from `make_plane`, which is closed afterwards.

    Parameters
    ----------
    make_plane : callable
        Returns a plane. Its store need not be empty, because each rule uses its own queues and ids.
    only : iterable of str, optional
        The names of the rules to run. By default, all rules run.
    as_user : callable, optional
        For a control plane, returns a client with a personal token of the given user. Owners are optional, so
        if jobs cannot get one, the rules about them pass with a detail that starts with ``skipped``.

    Returns
    -------
    list of Outcome
        One ``(rule, ok, detail)`` tuple for each rule, in the order in which they ran.

    Raises
    ------
    ValueError
        If `only` names a rule that does not exist.

    Examples
    --------
    >>> from lakeshore import Dispatch
    >>> from lakeshore.conformance import check
    >>> check(Dispatch, only=["a_submitted_job_is_queued"])
    [Outcome(rule='a_submitted_job_is_queued', ok=True, detail='')]
    """
    every = rules()
    names = list(every) if only is None else list(only)
    unknown = sorted(set(names) - every.keys())
    if unknown:
        raise ValueError(
            f"conformance rule not found: {', '.join(unknown)}. Call lakeshore.conformance.rules() to list "
            "all rules."
        )
    return [_run(name, every[name], make_plane, as_user) for name in names]


def _run(
    name: str,
    rule: Callable[[Case], None],
    make_plane: Callable[[], Plane],
    as_user: Callable[[str], Plane] | None,
) -> Outcome:
    try:
        with contextlib.closing(make_plane()) as plane:
            rule(Case(plane, as_user))
    except NotApplicable as reason:
        return Outcome(name, True, f"skipped: {reason}")
    except AssertionError as error:
        return Outcome(name, False, str(error))
    except Exception:  # noqa: BLE001 - any error from the plane is reported as a failed rule
        return Outcome(name, False, traceback.format_exc(limit=-3))
    return Outcome(name, True, "")
