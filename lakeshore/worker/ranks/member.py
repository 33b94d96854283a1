"""Call a job function within one of its ranks."""

from __future__ import annotations

import concurrent.futures.thread
import contextlib
import functools
import gc
import re
import sys
import threading
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from types import CodeType, FunctionType
from typing import Any, Final, Literal, Protocol, cast

from lakeshore import context
from lakeshore.analysis import bytecode
from lakeshore.analysis.modules import is_standard_or_ours, is_users_module
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.imports import Patch, patched
from lakeshore.base.patching import Assigned, tolerating
from lakeshore.errors import ClaimLost, JobCancelled, TransportError
from lakeshore.functions.body import run_body
from lakeshore.wire import Envelope
from lakeshore.wire.ranks import in_one_rank, resuming_rank
from lakeshore.worker import output
from lakeshore.worker.outcome import Declined

PATCHES: Final = Feature[Patch]("ranks")
"""The patches of users' libraries while the function of a rank runs."""
DISCONNECTS: Final = Feature[Callable[[], None]]("ranks")
"""For each library, a function that closes this rank's connections to the other ranks."""
FINISHES: Final = Feature[Callable[[], None]]("ranks")
"""For each library, a function that is called once the function of a rank has returned."""
own_rank: int | None = None
"""The number of this process among the ranks of a job. A program that a rank starts has none."""
_job: Envelope
_RANK: Final = re.compile(r"(\w+_)?(rank|process_index)", re.IGNORECASE)


class _RankSink(Protocol):
    """What the sink of a child process offers to a rank."""

    def meet(self, meeting: Literal["start", "end"]) -> bool:
        """Wait for the other ranks. Return False, at most once, if they are late."""

    def send(self, kind: str) -> None:
        """Send a message that needs no reply."""

    def note_failure(self) -> None:
        """Tell the worker that this rank has just failed."""


def become(rank: int, envelope: Envelope) -> Envelope:
    """Make this process a rank, and return the job that it runs. Only rank 0 stores a cell's variables."""
    global own_rank, _job
    own_rank = rank
    cfg = envelope.cfg.copy()
    if rank != 0:
        cfg.pop("keep", None)
    _job = replace(envelope, fn=in_one_rank(envelope.fn), cfg=cfg)
    return _job


def run_in_rank(
    fn: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], **options: Any
) -> Any:
    """Act like `run_body`, once all ranks are ready."""
    sink = cast(_RankSink, output.sink())
    sink.meet("start")
    try:
        with patched(PATCHES):
            if own_rank == 0:
                return _lead(fn, args, kwargs, **options)
            return _follow(sink, fn, args, kwargs, forked=options["forked"])
    except BaseException as error:
        if not isinstance(error, JobCancelled):
            with contextlib.suppress(ClaimLost):  # this is a process that the rank has forked
                sink.note_failure()
        raise


def _lead(*call: Any, check: Callable[[Any, list[str]], None], **options: Any) -> Any:
    def check_after_the_others(result: Any, yielded: list[str]) -> None:
        _finish()
        _wait_for_the_others()
        check(result, yielded)

    return run_body(*call, check=check_after_the_others, **options)


def _wait_for_the_others() -> None:
    sink = cast("_RankSink | None", output.sink())
    if sink is None or sink.meet("end"):
        return
    # A rank that has more batches than rank 0 would wait for it until PyTorch's timeout.
    for disconnect in DISCONNECTS.active():
        with tolerating("disconnect from the other ranks"):
            disconnect()
    sink.meet("end")


def _follow(sink: _RankSink, *call: Any, forked: Any) -> Any:
    """Run the function, and discard what it yields, saves and returns. Rank 0 stores its files."""
    job = context.current()

    def resume(default: Any) -> Any:
        with Assigned(resuming_rank, own_rank or 0):
            return job.resume(default)

    with context.child(), context.redirected_checkpoints(lambda _: sink.send("checkpointing"), resume):
        try:
            run_body(*call, emit=_discard, check=_discard, forked=forked)
        except SystemExit as error:  # scripts end the other ranks in this way before rank 0 evaluates
            if error.code not in (None, 0):
                raise
    _finish()


def _finish() -> None:
    """Wait for threads and pools as at the end of a script, because they may be saving this rank's files.

    `multiprocessing` ends a process with the same call. Rank 0 needs pools again to store its result.
    """
    threading._shutdown()  # type: ignore[attr-defined]
    threading._SHUTTING_DOWN = False  # type: ignore[attr-defined]
    concurrent.futures.thread._shutdown = False
    for finish in FINISHES.active():
        with tolerating("prepare the result for a process without ranks"):
            finish()


def _discard(*values: object) -> None:
    """Do nothing."""


# Refuse a training that each rank would do by itself, unless the job's code asks for that. Rank 0 is never
# refused, because a script may leave any work to it. It waits for the other ranks before it stores a result,
# so their error still fails the job.


def refuse(trainer: str, fix: str) -> None:
    """Fail the job without a retry, unless this is rank 0."""
    if own_rank:
        message = f"{trainer} would work alone in each rank. {fix}"
        raise Declined(TransportError.__name__, message, retry_after=None)


@functools.cache
def refuse_unless_divided(trainer: str, fix: str) -> None:
    """Act like `refuse`, unless the job reads its rank, as one does that gives each rank its own work."""
    if own_rank and not any(map(_reads_rank, _code_of_job())):
        refuse(trainer, f"{fix} To train a separate model in each rank, choose it by os.environ['RANK'].")
    note(trainer, fix)


@functools.cache
def note(trainer: str, fix: str) -> None:
    """Say once in the job's log that the ranks do not share some work."""
    if own_rank == 1:
        sys.stderr.write(f"lakeshore: {trainer} works alone in each rank. {fix}\n")


def _code_of_job() -> set[CodeType]:
    functions = (each for each in gc.get_objects() if type(each) is FunctionType)
    codes = {each.__code__ for each in functions if is_users_module(each.__module__)}
    for frame, _ in traceback.walk_stack(None):  # a whole cell, or the function of an installed package
        package = registry.package_of(frame.f_globals.get("__name__", "__main__"))
        if is_users_module(package) or not (is_standard_or_ours(package) or package in registry.packages()):
            codes.add(frame.f_code)
    return codes


def _reads_rank(code: CodeType) -> bool:
    names = bytecode.identifiers(code) | set(filter(str.isupper, bytecode.string_literals(code)))
    return any(map(_RANK.fullmatch, names))
