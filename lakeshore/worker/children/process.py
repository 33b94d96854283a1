"""The worker's side of a child process that runs job functions.

::

    Worker process                                      Child process (child.py)
    +----------------------------+                      +----------------------------+
    | slot thread                |        socket        | main thread                |
    |   ChildRunner              |--------------------->|   ChildMain                |
    |   Conversation             | rules, jobs, replies |   runs one job function    |
    |                            |<---------------------|   at a time                |
    |   claims and completes     | values, requests,    |                            |
    |   jobs, and passes the     | outcome              |                            |
    |   child's messages to      |                      |                            |
    |   the job's Journals       |    stdout, stderr    |                            |
    |                            |<---------------------|   prints                   |
    |                            |                      |                            |
    |                            |     grants pipe      |                            |
    |                            |--------------------->|   reads one grant before   |
    +----------------------------+   ^  BEGIN or SKIP   |   each job                 |
    | flusher thread             |   |                  |                            |
    |   commits buffered output, |---+ turns unread     |                            |
    |   takes back jobs that     |     BEGIN into SKIP  |                            |
    |   wait behind a long one   |                      |                            |
    +----------------------------+  stdin (life line)   |                            |
    | heartbeat thread           |--------------------->|   SIGTERM handler reads    |
    |   renews leases, and stops | job number or DRAINS |   the life line, and       |
    |   jobs through their       |                      |   raises JobCancelled      |
    |   ChildCancelHandle        | - - - - - - - - - - >+----------------------------+
    +----------------------------+   SIGTERM, SIGKILL   | life thread                |
                  |                                     |   kills this process when  |
                  v  (all three threads)                |   the worker's pipe closes |
                plane                                   +----------------------------+

Each slot has its own thread, and each child leads a process group. All slots share the flusher and the
heartbeat. `lakeshore.worker.children.spawned` starts a child, and `lakeshore.worker.children.pipe` frames the
messages. Two more pipes, and a thread of the child, tell the worker where the job's code is; see
`lakeshore.worker.reporting.stack_probes`. Which child a job gets depends on its kind:

- A call of ``%%lakeshore submit`` gets a new one from `lakeshore.worker.spares`, which has exited by the time
  that the job is completed. Only the values of `run.once` keep it, for the later calls that may use them.
  A submitted whole cell gets a new one too.
- The calls of the Python API share one.
- So do the ``run`` cells of a notebook. `lakeshore.worker.children.keeper` keeps it between them.
- A job with ranks gets new children; see `lakeshore.worker.ranks`.

The worker holds the claim, renews the lease, writes the journals and completes the job. A crash of the child
therefore costs one attempt, and never the worker. With a control plane, the child has a client of its own,
which it uses only to transfer the job's code and files.

Short jobs are sent ahead, so that the child can run them without a pause. Each job has one byte in the grants
pipe, and both processes can read that pipe. Whichever reads the byte first decides whether the job starts or
is taken back.

To stop a job, the worker writes the job's number to the life line and sends SIGTERM. If the job does not
stop, the worker kills the child. `lakeshore.worker.programs` ends the programs that the job has started. For
any other SIGTERM, see `lakeshore.worker.sigterm_effects`. An interrupt is a plain SIGINT, after which only
the child of cells is kept, like a kernel. Any other may have half imported a module.
`lakeshore.worker.children.windows` stands in for the signals and the process group on Windows.
"""

from __future__ import annotations

import contextlib
import re
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from lakeshore import settings, wire
from lakeshore.base import posix
from lakeshore.errors import LakeshoreError
from lakeshore.planes.contract import Claimed, Plane
from lakeshore.planes.store_names import store_of
from lakeshore.wire import Envelope, ranks
from lakeshore.wire.earlier import needs_reader
from lakeshore.wire.job_config import JobConfig
from lakeshore.wire.origin import has_own_process, is_submitted_call
from lakeshore.wire.resumable import resumes
from lakeshore.worker.children import gpu_use
from lakeshore.worker.children.child_process import ChildProcess
from lakeshore.worker.children.conversation import ChildCancelHandle, Conversation
from lakeshore.worker.children.keeper import Holdings, Keeper, hold_seconds
from lakeshore.worker.children.outdated import asks_for_process, in_new_process
from lakeshore.worker.children.spawned import Spawned
from lakeshore.worker.heartbeat import RunningJob
from lakeshore.worker.options import Rules
from lakeshore.worker.outcome import (
    CannotRun,
    Done,
    Failed,
    Outcome,
    Reason,
    Stopped,
)
from lakeshore.worker.programs import ending
from lakeshore.worker.programs.attempt import Attempt
from lakeshore.worker.reporting.journals import Flusher, Journals
from lakeshore.worker.spares.supply import Supply
from lakeshore.worker.time_limit import Saves

IDLE_SECONDS: Final = 60.0
"""Seconds of idleness after which a child that has run jobs is replaced, unless it has values to keep."""
_AHEAD_BYTES: Final = 64 * 1024
"""The maximum total size of the envelopes that are sent ahead, so that they fit into the socket's buffer."""
_OWN_PROCESS: Final = re.compile(
    b"|".join(re.escape(wire.pack(key)) for key in ("process", "notebook", "project", ranks.KIND))
)
"""This occurs in the envelope of every job that does not run in the shared child, and in few others."""


class _Ended(NamedTuple):
    """The outcome of a job and, if it is a cell whose process may run another, what that process holds."""

    outcome: Outcome
    holdings: Holdings | None


class _Waiting:
    """The `CancelHandle` of a job that has no process yet."""

    reason: Reason | None = None
    in_thread = False

    def drain(self) -> None:
        """Do nothing, since the heartbeat repeats this."""

    def stop(self, reason: Reason, *, at_once: bool = False) -> None:
        self.reason = self.reason or reason

    def interrupt(self) -> bool:
        return False


@dataclass(slots=True)
class _WithValues:
    """The process of submitted calls that has values of `run.once`, and the functions that it has run."""

    child: ChildProcess
    functions: set[str]
    code: str
    ended_at: float = 0.0


class ChildRunner:
    """Runs the job functions of one slot in child processes.

    Parameters
    ----------
    spawn : callable
        Starts a child, and takes the arguments of `Spawned`.
    checks_gpus : bool
        Whether to refuse a job that has more ranks than this process has GPUs.
    queue : str, optional
        The queue for which a notebook may say what to import ahead.
    is_inline : bool
        Whether the worker runs most calls of the Python API itself, so that no child waits for them.
    environment : mapping, optional
        That of submitted calls, if it is not the present one of this process.
    """

    def __init__(
        self,
        plane: Plane,
        rules: Rules,
        flusher: Flusher,
        keeper: Keeper,
        *,
        tee: Callable[[str], object] | None = None,
        once: bool = False,
        most_jobs: int | None = None,
        spawned: Spawned | None = None,
        concurrency: int = 1,
        spawn: Callable[..., Spawned] = Spawned,
        checks_gpus: bool = True,
        queue: str | None = None,
        is_inline: bool = False,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self._plane, self._rules, self._flusher, self._tee = plane, rules, flusher, tee
        self._keeper = keeper
        self._start_process = spawn
        self._checks_gpus = checks_gpus
        self._store = store_of(plane)
        self._is_in_allocation = bool(settings.allocation())
        self._once, self._most_jobs, self._concurrency = once, most_jobs, concurrency
        self._ended_at = 0.0  # when the child's last job finished
        self._child: ChildProcess | None = None  # for the calls of the Python API
        self._keeps_idle_child = not (once or is_inline)
        self._with_values: _WithValues | None = None
        self._is_stale = False  # whether to replace the child once it has no jobs left
        # A job with its own code may need a new child, and only Linux reports a pipe's unread bytes.
        self._takes_ahead = rules.remote is None and most_jobs is None and sys.platform == "linux"
        self._code: str | None = None
        self._registry = _described(rules.registry, is_inline=is_inline)
        start = self._start = partial(
            spawn, concurrency, **({} if environment is None else {"environment": environment})
        )
        # Whoever supplies `spawn` tells the programs of two children apart by their first environment.
        self._spares = Supply(
            lambda **how: self._spawn(start(**how)), rules, queue, may_fork=spawn is Spawned
        )
        if spawned is not None or self._keeps_idle_child:
            self._child = self._spawn(spawned)

    def expect_jobs(self) -> None:
        """Start the spare for a first submitted call."""
        self._spares.expect_jobs()

    def warm_up(self) -> None:
        """Use idle time to wait until the child is ready, and to let the spare import a notebook's libraries.

        A child that has run jobs is replaced after a while, because libraries hold on to RAM and GPU memory.
        """
        self._end_unused_values()
        if self._child is None:
            if self._keeps_idle_child and self._keeper.holder is None:
                self._start_idle_child()
        elif self._child.n_jobs:
            most_seconds = hold_seconds() if self._child.has_values else IDLE_SECONDS
            if time.monotonic() - self._ended_at >= most_seconds:
                self._replace()
        if self._child is not None:
            self._child.wait_ready()
        if not self._once:
            self._spares.prepare()

    def send_ahead(self, claims: Sequence[Claimed]) -> None:
        """Send these jobs ahead, so that they run without pauses. The first few may have been sent."""
        child = self._child
        if child is None or not self._takes_ahead or self._is_stale or self._code:
            return
        if not child.n_ahead and not child.is_idle():
            return
        size = 0
        for n, claimed in enumerate(claims):
            size += len(claimed.envelope)
            if size > _AHEAD_BYTES or _OWN_PROCESS.search(claimed.envelope):
                claims = claims[:n]
                break
        if len(claims) > max(1, child.n_ahead):
            child.send_jobs(claims[child.n_ahead :])

    def take_back(self, claims: list[Claimed]) -> list[Claimed]:
        """Return the `claims` that have not started, and prevent them from starting until `run` is called."""
        begun = set() if self._child is None else self._child.take_back()
        return [claimed for claimed in claims if (claimed.id, claimed.fence) not in begun]

    def run(self, job: RunningJob, envelope: Envelope) -> Outcome:
        """Run one job function in a child, and return its outcome."""
        if has_own_process(envelope.cfg):
            return self._run_submitted_cell(job, envelope.cfg)
        if "process" in envelope.cfg:
            return self._run_cell(job, envelope.cfg)
        if n_ranks := ranks.ranks_of(envelope.fn):
            return self._run_ranks(job, n_ranks)
        code = "" if self._rules.remote is None else self._rules.remote.code_of(envelope.cfg)
        if is_submitted_call(envelope.cfg) or needs_reader(envelope):
            return self._run_submitted(job, envelope, code)
        if self._code not in (None, code):
            self._discard()  # it has loaded another job's code
        run = partial(self._run_call, job, code, is_resumable=resumes(envelope.fn))
        is_first = self._child is None or not (self._child.n_jobs or self._child.n_ahead)
        if is_first and self._spares.spare and envelope.fn.get("parcel", {}).get("preloads"):
            self._discard()
            outcome = self._with_new_process(job, envelope, run)
        else:
            outcome = run()
        if not asks_for_process(outcome):
            return outcome
        return in_new_process(job, run)

    def _with_new_process(
        self, job: RunningJob, envelope: Envelope, run: Callable[[ChildProcess], Outcome]
    ) -> Outcome:
        """Run a job in a process from the spare, unless it is stopped while that imports its libraries."""
        waiting = job.cancel = _Waiting()
        child = self._new_child(
            partial(self._spares.take, envelope, job.claimed.owner, lambda: not waiting.reason)
        )
        outcome = in_new_process(job, partial(run, child))
        if job.cancel is waiting:
            child.end()
        return outcome

    def _run_submitted(self, job: RunningJob, envelope: Envelope, code: str) -> Outcome:
        """Run a call of the magic in a new process or, if it may use them, in the one with kept values."""
        self._end_unused_values()
        run = partial(self._run_as_script, job, envelope, code)
        kept = self._with_values
        if kept is not None:
            may_use = envelope.name in kept.functions or envelope.fn.get("parcel", {}).get("may_keep")
            if may_use and kept.code == code:
                kept.child.discard_output()
                if not asks_for_process(outcome := run(kept.child)):
                    return outcome
                return in_new_process(job, lambda: self._run_submitted(job, envelope, code))
            if gpu_use.is_used_under(kept.child.pid):  # nothing tells whether this job needs that memory
                self._end_values()
        child = self._child
        if child is not None and not (child.n_jobs or child.n_ahead or self._spares.spare) and child.alive():
            self._child = None  # it is sooner ready than a first spare
            outcome = run(self._new_child(lambda: child))
        else:
            outcome = self._with_new_process(job, envelope, run)
        if not asks_for_process(outcome):
            return outcome
        return in_new_process(job, lambda: run(self._new_child(self._spares.start_plain)))

    def _run_as_script(self, job: RunningJob, envelope: Envelope, code: str, child: ChildProcess) -> Outcome:
        """Run a call, and end its process unless that has values to keep. Its GPU memory is then free."""
        outcome = None
        try:
            child.send_jobs([job.claimed], follow=True)
            if not self._once:
                self._spares.prepare(is_idle=False)
            outcome = self._converse(child, job, is_cell=False, is_resumable=resumes(envelope.fn)).outcome
            return outcome
        finally:
            kept = self._with_values
            is_kept = kept is not None and kept.child is child
            if outcome is not None and child.has_values and self._may_go_on(job, child, outcome):
                if kept is None or not is_kept:
                    self._end_values()
                    kept = self._with_values = _WithValues(child, set(), code)
                kept.functions.add(envelope.name)
                kept.ended_at = time.monotonic()
            else:
                if is_kept:
                    self._with_values = None
                if isinstance(outcome, Done):
                    child.close(leaves_programs=True)
                else:  # after a lost claim, another attempt may be writing the same files
                    child.is_usable &= outcome is not None and job.reason in (None, "cancelled", "timeout")
                    child.end()

    def _end_unused_values(self) -> None:
        kept = self._with_values
        if kept is None:
            return
        if not kept.child.alive() or time.monotonic() - kept.ended_at >= hold_seconds():
            self._end_values()
        else:
            kept.child.discard_output()

    def _end_values(self) -> None:
        kept, self._with_values = self._with_values, None
        if kept is not None:
            kept.child.end()

    def _run_call(
        self, job: RunningJob, code: str, new: ChildProcess | None = None, *, is_resumable: bool
    ) -> Outcome:
        child = self._child = new or self._child
        if child is None or not child.begin(job.claimed):
            child = self._ready_child()
            child.send_jobs([job.claimed], follow=True)
        self._code = code
        keep = False
        has_ended = False
        try:
            outcome = self._converse(child, job, is_cell=False, is_resumable=is_resumable).outcome
            self._ended_at = time.monotonic()
            has_ended = job.reason in (None, "cancelled", "timeout")
            keep = self._may_go_on(job, child, outcome)
            return outcome
        finally:
            child.is_usable &= has_ended  # otherwise another attempt may be writing the same files
            self._is_stale = self._is_stale or not keep
            if self._is_stale and not (child.take_back() and child.alive()):
                self._replace()

    def _may_go_on(self, job: RunningJob, child: ChildProcess, outcome: Outcome) -> bool:
        """Return whether the child of a call may run another one."""
        is_disturbed = job.reason is not None or job.interrupted_at is not None
        return not is_disturbed and self._may_reuse(child) and not asks_for_process(outcome)

    def _may_reuse(self, child: ChildProcess) -> bool:
        return child.is_usable and child.alive() and child.n_jobs != self._most_jobs

    def _run_cell(self, job: RunningJob, cfg: JobConfig) -> Outcome:
        """Run a cell in a process that runs the cells of one kernel and nothing else, and keep it."""
        posix.require("running a cell of %%lakeshore run")
        child = self._cell_child(cfg)
        is_kept = child.n_jobs > 0
        is_outdated = False
        holdings = None
        try:
            child.send_jobs([job.claimed], follow=True)
            outcome, holdings = self._converse(child, job, is_cell=True)
            is_outdated = is_kept and asks_for_process(outcome)
        finally:
            if holdings is not None and not is_outdated and self._may_reuse(child):
                self._keeper.rest(holdings, job.claimed.id)
            else:
                child.is_usable &= holdings is not None
                self._keeper.end("it cannot run another cell")
        if not is_outdated:
            return outcome
        return in_new_process(job, lambda: self._run_cell(job, cfg))

    def _run_submitted_cell(self, job: RunningJob, cfg: JobConfig) -> Outcome:
        """Run a whole cell in a new process, and end that. Its GPU memory is then free."""
        self._end_values()
        hash_seed = str(cfg["hash_seed"]) if "hash_seed" in cfg else None
        child = self._new_child(lambda: self._spawn(self._start(hash_seed=hash_seed)))
        outcome = holdings = None
        try:
            child.send_jobs([job.claimed], follow=True)
            outcome, holdings = self._converse(child, job, is_cell=True)
            return outcome
        finally:
            if isinstance(outcome, Done):
                child.close(leaves_programs=True)
            else:
                child.is_usable &= holdings is not None
                child.end()

    def _cell_child(self, cfg: JobConfig) -> ChildProcess:
        """Return the kernel's kept process or a new one. The child of other jobs gives up its memory."""
        self._end_values()
        child = self._keeper.resume(str(cfg["process"]))
        if child is not None:
            self._discard()
            child.discard_output()
            return child
        hash_seed = str(cfg["hash_seed"]) if "hash_seed" in cfg else None
        has_other_hashes = self._child is not None and hash_seed not in (None, self._child.hash_seed)
        if self._code is not None or has_other_hashes:
            self._discard()
        child = self._ready_child(hash_seed)
        self._child = None
        self._keeper.begin(child, cfg)
        return child

    def _run_ranks(self, job: RunningJob, n_ranks: int) -> Outcome:
        """Run a function in new processes. The child of other jobs gives up its memory."""
        posix.require("running a job on several ranks")
        from lakeshore.worker.ranks import environment  # few jobs have ranks
        from lakeshore.worker.ranks.group import RankGroup

        if (
            self._checks_gpus
            and (refusal := environment.refusal(self._plane, job.claimed, n_ranks)) is not None
        ):
            return refusal
        self._discard()
        self._end_values()
        threads = environment.threads_of_rank(n_ranks, self._concurrency)
        children: list[ChildProcess] = []
        with contextlib.ExitStack() as endings:
            try:
                port = endings.enter_context(environment.reserved_port())
                for rank in range(n_ranks):
                    variables = threads | environment.variables_of(rank, n_ranks, job.claimed, port)
                    spawned = self._start_process(variables=variables)
                    endings.callback(spawned.close)
                    children.append(self._spawn(spawned, rank=rank))
                for child in children:
                    child.wait_ready()
            except (OSError, CannotRun) as exc:  # the worker may well be able to run other jobs
                # A signal to all processes ends a rank that has no handler yet.
                if any(child.exit_code() == -signal.SIGTERM for child in children):
                    return Stopped("release")
                return Failed(type(exc).__name__, f"could not start the job's {n_ranks} ranks: {exc}")
            journals = self._begin(job, children[0], is_cell=False)
            journals.probed = [(child.pid, child.stacks) for child in children]
            group = job.cancel = RankGroup(job, journals, children, partial(self._end_programs, job))
            outcome = group.run()
        journals.close(has_result=isinstance(outcome, Done))
        return outcome

    def _begin(self, job: RunningJob, child: ChildProcess, *, is_cell: bool) -> Journals:
        """Start the clock of a job whose child is ready, and return the job's journals."""
        job.deadline = time.monotonic() + job.timeout
        journals = Journals(self._plane, job, self._flusher, tee=self._tee, exact=is_cell)
        journals.measured = child.pid, not child.n_jobs
        journals.probed = [(child.pid, child.stacks)]
        job.saves = Saves(self._plane, job.claimed) if self._is_in_allocation else None
        return journals

    def _end_programs(self, job: RunningJob, child: ChildProcess) -> None:
        ending.end(Attempt.of(self._store, job.claimed, child.pid).mark)

    def _converse(
        self, child: ChildProcess, job: RunningJob, *, is_cell: bool, is_resumable: bool = False
    ) -> _Ended:
        """Follow a job that was sent to a child until it has finished."""
        attempt = Attempt.of(self._store, job.claimed, child.pid)
        cancel = job.cancel = ChildCancelHandle(child, attempt.interrupting)
        journals = self._begin(job, child, is_cell=is_cell)
        end_programs = partial(self._end_programs, job, child)
        conversation = Conversation(child, cancel, journals, job.claimed, job.saves, end_programs)
        if is_resumable:
            conversation.begin_call()
        try:
            outcome = conversation.follow()
        finally:
            child.ends_for_stop = cancel.reason is not None and conversation.holdings() is None
        cancel.close()
        child.n_jobs += 1
        if conversation.plan is not None:
            self._spares.note_job(conversation.plan)
        journals.close(has_result=isinstance(outcome, Done))
        return _Ended(outcome, conversation.holdings())

    def replace_used_child(self) -> None:
        """End the child if it has run a function, so that all of its memory is freed."""
        self._end_values()
        if self._child is not None and self._child.n_jobs:
            self._replace()

    def close(self) -> None:
        """Stop the children."""
        self._end_values()
        self._spares.drop()
        if self._child is not None:
            self._child.close()
            self._child = None

    def _ready_child(self, hash_seed: str | None = None) -> ChildProcess:
        child = self._child
        if child is None or not child.alive():
            self._discard()
            start = partial(self._start_process, self._concurrency, hash_seed)
            child = self._child = self._new_child(lambda: self._spawn(start()))
        child.wait_ready()
        child.discard_output()
        return child

    def _new_child(self, start: Callable[[], ChildProcess]) -> ChildProcess:
        try:
            child = start()
        except OSError as exc:
            raise CannotRun(f"could not start a child process to run jobs: {exc}") from exc
        child.wait_ready()
        child.discard_output()
        return child

    def _replace(self) -> None:
        self._discard()
        if self._keeps_idle_child:
            self._start_idle_child()

    def _start_idle_child(self) -> None:
        with contextlib.suppress(OSError):  # if the error persists, the next job raises it
            self._child = self._spawn()

    def _discard(self) -> None:
        child, self._child = self._child, None
        self._code = None
        self._is_stale = False
        if child is not None:
            child.end()

    def _spawn(self, spawned: Spawned | None = None, *, rank: int | None = None) -> ChildProcess:
        rules = self._rules
        gates = {
            "allow_pickled": rules.allow_pickled,
            "runtime_policy": rules.runtime_policy,
            "trusted": rules.trusted,
            "allow_modules": list(rules.allow_modules),
            "job_folders": rules.job_folders,
            "is_automatic": rules.is_automatic,
            "store": self._store,
            "worker": rules.worker,
            "rank": rank,
            "is_personal": rules.is_personal,
            "max_payload": rules.max_payload,
            "remote": None if rules.remote is None else rules.remote.to_child(),
        }
        spawned = spawned or self._start_process(self._concurrency)
        return ChildProcess(spawned, str(rules.root), gates, self._registry, self._keeper.worker_id)


def _described(registry: Mapping[str, Callable[..., Any]], *, is_inline: bool) -> dict[str, Any]:
    """Return the registered functions for a child. A worker that `is_inline` runs the others itself."""
    if not registry:
        return {}
    from lakeshore.functions import transport  # takes 40 ms to import, and only a registry needs it

    described = {}
    for name, fn in registry.items():
        with contextlib.suppress(*[LakeshoreError] * is_inline):
            described[name] = transport.describe(fn)
    return described
