"""Find the jobs that the argument of a magic means, and wait for them so that Ctrl-C works promptly."""

from __future__ import annotations

import contextlib
import copy
import math
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeGuard

from IPython.core.error import UsageError
from IPython.core.getipython import get_ipython

from lakeshore import wire
from lakeshore.base import hooks
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import age, duration, first_line, plural
from lakeshore.errors import (
    Detached,
    InvocationCancelled,
    InvocationFailed,
    LakeshoreError,
    NotSupported,
    UnknownInvocation,
    WaitTimeout,
)
from lakeshore.notebook.notes import abridged
from lakeshore.notebook.origin import notebook_path
from lakeshore.notebook.tables import say
from lakeshore.operations.find import (
    MAX_NAMES,
    find_ids,
    is_generated,
    nearest_name,
    own_among,
    rows_of,
    senders_of,
)
from lakeshore.operations.members import Members
from lakeshore.operations.ownership import own_jobs, typed_key
from lakeshore.operations.summary import listed_envelope
from lakeshore.operations.wait import Watch, wait_for
from lakeshore.planes.contract import JobRow, Plane, check_id
from lakeshore.planes.default import agent_url
from lakeshore.planes.owners import user_of
from lakeshore.planes.place import working_folder
from lakeshore.queues import failures
from lakeshore.queues.stream import decode
from lakeshore.wire.envelope import stored_envelope

if TYPE_CHECKING:
    from lakeshore.operations.why import Suggestion, Why

_MANY_JOBS = 25
LOOK_SECONDS = 0.2
"""Maximum seconds that a wait blocks at a time, and therefore the maximum latency of Ctrl-C."""


def evaluate(name: str, text: str, namespace: dict[str, Any]) -> Any:
    """Evaluate the expression in ``-a NAME=EXPR``. Raise `UsageError` if the expression fails."""
    __tracebackhide__ = True
    try:
        return eval(text, namespace)  # noqa: S307 - the user's own expression
    except Exception as error:
        raise UsageError(f"-a {name}={text}: {type(error).__name__}: {error}") from error


def resolve(plane: Plane, ref: str, namespace: Mapping[str, Any], *, newest: bool = False) -> list[str]:
    """Return the ids that a REF refers to. Raise `UnknownInvocation` if it is unknown or ambiguous.

    A REF is an id, its start or end, a key, a name, a variable in `namespace` that contains ids, or the
    variable that a whole cell assigns last. If `newest` is true, a name that several jobs share selects the
    newest job and prints a note.
    """
    held = held_by(plane, ref, namespace)
    if held:
        return held
    ids = find_own(plane, ref, namespace, newest=newest)
    return chosen(plane, ref, ids, namespace, newest=newest)


def find_own(plane: Plane, ref: str, namespace: Mapping[str, Any], *, newest: bool) -> list[str]:
    """Like `find_ids`, but a generated name such as ``cell-2`` matches only the jobs of this notebook.

    If `newest` is true, this notebook's jobs are preferred for any other name too, and a variable that
    a restart has removed from `namespace` still finds its job.

    Raises
    ------
    UnknownInvocation
        If only other notebooks have jobs with this generated name.
    """
    ids = find_ids(plane, ref)
    if len(ids) == 1:
        _note_hidden_name(plane, ref, ids[0])
    if not ids and ref.isidentifier() and not any(ids_in(namespace.get(ref))):
        if (of_cell := job_of(ref)) is not None:
            return [] if plane.get(of_cell) is None else [of_cell]
        if newest:
            return _once_assigned_to(plane, ref)
    if not is_generated(ref) and (len(ids) < 2 or not newest):
        return ids
    senders = senders_of(plane, ids)
    own = own_among(senders, notebook_path(get_ipython()), working_folder())
    if own:
        return [each.id for each in own]
    for each in senders:
        if each.is_generated_name(ref):
            raise UnknownInvocation(
                f"this notebook has no job named {ref!r}. To use the job of that name from {each.place}, "
                f"pass its id: {shorten_ids(each.id)}"
            )
    return ids


def _note_hidden_name(plane: Plane, ref: str, id: str) -> None:
    """Say so if `ref` has found a job by its key, although another job has that name."""
    row = None if ref == id else plane.get(id)
    if row is None or ref not in (row.get("key"), typed_key(row)):
        return
    with suppress(NotSupported, ValueError):  # a legacy control plane, or a key that is not a valid name
        named = [each["id"] for each in rows_of(plane, name=ref, limit=1, **own_jobs(plane))]
        if named and named != [id]:
            say([f"using job {id}, which has the key {ref!r}. For the job with that name, pass {named[0]}"])


def _once_assigned_to(plane: Plane, name: str) -> list[str]:
    """Return the single job whose id this notebook last assigned to a variable. `sweep_refs` finds sweeps."""
    rows = {row["id"]: row for row in rows_of(plane, limit=MAX_NAMES, **own_jobs(plane))}
    own = own_among(senders_of(plane, list(rows)), notebook_path(get_ipython()), working_folder())
    id = next((each.id for each in own if name in each.origin.variables.split()), None)
    if id is None or Members.of(listed_envelope(plane, id)) is not None:
        return []
    say([f"{name} holds no job id; using job {id}, which was assigned to it {age(rows[id]['submitted_at'])}"])
    return [id]


def held_by(plane: Plane, ref: str, namespace: Mapping[str, Any]) -> list[str]:
    """Return the ids in the variable `ref` if all of them are jobs on this plane, or else an empty list."""
    held = list(ids_in(namespace.get(ref)))
    of_cell = job_of(ref, held) if held else None
    if of_cell is not None and plane.get(of_cell) is not None:
        say([f"{ref} still holds an earlier id; using job {of_cell}, whose cell has assigned {ref} since"])
    ids = held if of_cell is None else [of_cell]
    return [] if any(plane.get(id) is None for id in ids) else ids


def chosen(
    plane: Plane, ref: str, ids: list[str], namespace: Mapping[str, Any], *, newest: bool
) -> list[str]:
    """Select the job that `ref` means among the `ids` that `find_own` returned. See `resolve`."""
    if len(ids) == 1:
        return ids
    if ids and newest:
        say([f"{len(ids)} jobs are named {ref!r}; using the newest, {ids[0]}"])
        return ids[:1]
    if ids:
        raise UnknownInvocation(
            f"{ref!r} matches {len(ids)} jobs: {shorten_ids(abridged(ids, 5))}. Use a job id."
        )
    variable = ""
    held = list(ids_in(namespace.get(ref)))
    if of_cell := job_of(ref, held):
        variable = f" (the last cell that assigned {ref} was {of_cell}, which is not a job on {plane!r})"
    elif held:
        variable = f" (the variable {ref} holds {held[0]}, which is not a job on {plane!r})"
    elif ref in namespace:
        variable = f" (the variable {ref} does not hold a job id)"
    raise UnknownInvocation(
        f"job {ref!r} not found{variable}.{nearest_name(plane, ref)} Pass a job's id, its start or end, a "
        "key, a name, or a variable that holds an id. To list jobs, run %lakeshore ls. To show or change "
        "which store or control plane is in use, run %lakeshore plane."
    )


def bring_back_files(plane: Plane, ids: list[str]) -> None:
    """Update the local files that finished jobs have written in another directory, and print the notes."""
    if agent_url(plane) is not None or user_of(plane) is not None:
        say(hooks.bring_back_files(plane, ids))


def ids_in(value: object) -> Iterator[str]:
    """Yield the ids in a string, a job's row or object, a table, or a list, tuple or dict of these."""
    value = listed(value)
    if isinstance(value, str):
        if _is_id(value):
            yield value
    elif _is_row(value):
        yield value["id"]
    elif isinstance(value, Mapping):
        for item in value.values():
            yield from ids_in(item)
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from ids_in(item)
    elif not isinstance(value, type) and isinstance(getattr(value, "id", None), str):
        yield from ids_in(getattr(value, "id", None))


def listed(value: object) -> object:
    """Return the ids in a DataFrame from `%lakeshore table` as a list, or the id of one of its rows.

    Any other value is returned unchanged.
    """
    index: Any = getattr(value, "index", None)
    if getattr(index, "name", None) == "id":
        return list(index)
    if hasattr(index, "name") and "state" in index and isinstance(getattr(value, "name", None), str):
        return getattr(value, "name", None)
    return value


def _is_row(value: object) -> TypeGuard[Mapping[str, Any]]:
    return isinstance(value, Mapping) and {"id", "state", "queue"} <= value.keys()


def _is_id(text: str) -> bool:
    try:
        check_id(text)
    except ValueError:
        return False
    return True


def map_shape(shape: object, convert: Callable[[Any], Any]) -> Any:
    """Apply `convert` to each leaf of nested lists, tuples and dicts. A job's row counts as a leaf."""
    if isinstance(shape, Mapping) and not _is_row(shape):
        return {key: map_shape(item, convert) for key, item in shape.items()}
    if isinstance(shape, (list, tuple)):
        items = [map_shape(item, convert) for item in shape]
        return tuple(items) if isinstance(shape, tuple) else items
    return convert(shape)


def raise_failure(outcomes: Iterable[Any]) -> None:
    """Raise the error of the first `Failure`, if there is one."""
    for outcome in outcomes:
        if isinstance(outcome, Failure):
            raise outcome.error


@dataclass(frozen=True, slots=True)
class Failure:
    """The error of a job that did not succeed, as opposed to an exception that a job returned."""

    id: str
    error: InvocationFailed | InvocationCancelled


def outcomes_of(
    plane: Plane,
    ids: Sequence[str],
    *,
    timeout: float = math.inf,
    results: bool = True,
    on_wake: Callable[[], object] | None = None,
) -> list[Any]:
    """Wait for all jobs, and return the result or the `Failure` of each. This may raise `WaitTimeout`."""
    deadline = time.monotonic() + timeout
    watch = Watch(plane, why)
    outcomes: list[Any] = []
    for id in ids:
        if len(outcomes) % _MANY_JOBS == 0 and len(outcomes) + _MANY_JOBS <= len(ids):
            _wait_briefly(plane, ids[len(outcomes) + _MANY_JOBS - 1], deadline)
        try:
            remaining = deadline - time.monotonic()
            packed = wait_for(
                plane,
                id,
                remaining,
                watch=watch,
                on_stall=_print_stall,
                interval=LOOK_SECONDS,
                on_wake=on_wake,
            )
            outcomes.append(decode(packed, plane, id) if results else None)
        except (InvocationFailed, InvocationCancelled) as error:
            failures.link(error, plane, id)
            outcomes.append(Failure(id, error))
        except WaitTimeout:
            raise _timeout_error(plane, ids, timeout) from None
    return outcomes


def _wait_briefly(plane: Plane, id: str, deadline: float) -> None:
    """Wait for a later job of a sweep first. Waking this process for each small job would slow the worker."""
    with contextlib.suppress(LakeshoreError):  # the job's own turn reports that
        plane.result(id, timeout=max(0.0, min(LOOK_SECONDS, deadline - time.monotonic())))


def _print_stall(id: str, reason: str) -> None:
    sys.stderr.write(shorten_ids(f"waiting for {id}: {reason}\n"))


def fill_shape(shape: object, outcomes: Iterable[Any]) -> Any:
    """Replace each job in `shape` with its result, or with its error shortened to one line."""

    def value(outcome: Any) -> Any:
        if not isinstance(outcome, Failure):
            return outcome
        error = copy.copy(outcome.error)  # the `traceback` attribute keeps the details
        error.args = (first_line(str(outcome.error)),)
        return error

    values = map(value, outcomes)

    def fill(leaf: Any) -> Any:
        if any(ids_in(leaf)):
            return next(values)
        return leaf

    return map_shape(shape, fill)


def _timeout_error(plane: Plane, ids: Iterable[str], timeout: float) -> WaitTimeout:
    rows = _open_rows(plane, ids)
    jobs = "the job is" if len(rows) == 1 else f"{len(rows)} jobs are"
    state = rows[0]["state"] if rows else "running"
    command = f"%lakeshore wait {shorten_ids(rows[0]['id'])}" if rows else "%lakeshore wait"
    return WaitTimeout(f"{jobs} still {state} after {duration(timeout)}. To keep waiting, run: {command}")


def _open_rows(plane: Plane, ids: Iterable[str]) -> list[JobRow]:
    """Return the rows of the jobs that have not finished."""
    rows = [plane.get(id) for id in ids]
    return [row for row in rows if row is not None and row["state"] in ("queued", "running")]


@contextlib.contextmanager
def interruptible(plane: Plane, ids: Sequence[str], on_interrupt: str = "detach") -> Iterator[None]:
    """Convert Ctrl-C to a `Detached` that names the jobs. With ``"cancel"``, also cancel the jobs."""
    try:
        yield
    except KeyboardInterrupt:  # includes a panel's `Detached`, which names only one of the jobs
        raise _detached(plane, ids, on_interrupt) from None


def _detached(plane: Plane, ids: Sequence[str], on_interrupt: str) -> Detached:
    rows = _open_rows(plane, ids)
    open_ids = [row["id"] for row in rows]
    if on_interrupt == "cancel":
        from lakeshore.operations.actions import cancel

        cancelled = [id for id, is_cancelled in cancel(plane, open_ids).items() if is_cancelled]
        if not cancelled:
            return Detached("cancelled: nothing, all jobs had already finished")
        return Detached(
            shorten_ids(f"cancelled: to start again, run %lakeshore requeue {' '.join(cancelled)}")
        )
    if not rows:
        return Detached("detached: all jobs had already finished")
    if any(row["state"] != "queued" for row in rows):
        return Detached.of(*map(shorten_ids, open_ids))
    shown = shorten_ids(abridged(open_ids, 8, " "))
    return Detached(
        f"detached: the {plural(len(rows), 'job')} will still run when a worker is available. "
        f"To cancel: {Detached.command} {shown}"
    )


def why(plane: Plane, row: Mapping[str, Any]) -> Why:
    """Explain the state of the job in `row`, with a magic as the suggested command."""
    from lakeshore.operations import why as causes

    return causes.why(plane, row).rendered(partial(as_magic, plane))


def as_magic(plane: Plane, suggestion: Suggestion) -> str:
    """Format a suggested command as a line magic."""
    if suggestion.action == "worker start":
        from lakeshore.notebook.detached_workers import start_command  # it loads psutil

        return start_command(plane, suggestion.target)
    return f"%lakeshore {suggestion.action} {suggestion.arguments()}"


def envelope_of(plane: Plane, id: str) -> wire.Envelope | None:
    """Return a job's envelope, or None for a plain payload."""
    return stored_envelope(plane.envelope(id))


# Remember the job of a whole cell under the names that its last statement assigns. ``model = trainer.fit()``
# assigns `model` in the job. The notebook's variable keeps its value, so it cannot hold the id.


class Target(NamedTuple):
    """The job of a whole cell, and the ids of the earlier jobs that the variable held at the submission."""

    id: str
    outdated: list[str]


_targets: Final[dict[str, Target]] = {}


def remember(name: str, id: str, held: Iterable[str]) -> None:
    """Let a name refer to a job, although its variable may still hold other ids."""
    _targets[name] = Target(id, list(held))


def forget(names: Iterable[str]) -> None:
    """Let these names refer to the ids in their variables again."""
    for name in names:
        _targets.pop(name, None)


def job_of(name: str, held: Sequence[str] = ()) -> str | None:
    """Return the job that a name refers to, unless its variable has got the ids in `held` since then."""
    target = _targets.get(name)
    if target is None or (held and list(held) != target.outdated):
        return None
    return target.id
