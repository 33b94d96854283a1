"""Request allocations while jobs wait, and explain what a queue is waiting for."""

from __future__ import annotations

import contextlib
import json
import logging
import math
import shlex
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

from lakeshore.agent.environments import WorkerSpec
from lakeshore.agent.layout import Layout, save_json
from lakeshore.agent.slurm import commands
from lakeshore.agent.slurm.claims import Claims, is_out_of_memory
from lakeshore.agent.slurm.commands import SlurmFailed, SlurmJob
from lakeshore.agent.slurm.messages import Orders, Report
from lakeshore.agent.workers import Demand, KernelLogins
from lakeshore.base.locks import Lock
from lakeshore.base.retry import poll_until
from lakeshore.base.text import duration, one_line
from lakeshore.outputs.location import forget_ended_writers
from lakeshore.planes.kernel_queues import is_group, kernel_of
from lakeshore.planes.sqlite import Dispatch
from lakeshore.planes.ssh.protocol import SlurmOptions, known_fields, options_of
from lakeshore.server.namespaces import NamespaceStore
from lakeshore.shipping.cluster_sharing import forget_ended
from lakeshore.worker.record import last_output

MOST_FAILURES: Final = 3
_RETRY_SECONDS: Final = 5.0
"""The pause after a failure, which grows with the square of their number."""
_FIRST_POLL_SECONDS: Final = 1.0
_LAST_POLL_SECONDS: Final = 60.0
"""squeue is called less and less often while nothing changes, as https://slurm.schedmd.com/squeue.html asks
under PERFORMANCE."""
_OBEY_SECONDS: Final = 25.0
"""Less than the time for which a client waits for a response."""
_SETTLE_SECONDS: Final = 2.5
"""Reports lag, so an allocation must seem full for this long before another one is requested."""
_SILENT_SECONDS: Final = 4.0
"""After this long without a report, SLURM is asked what has happened to an allocation."""
_RENEW_SECONDS: Final = 5.0
_GUEST_SECONDS: Final = 15.0
"""How long the jobs of a kernel wait for an allocation before they run in the kernel's."""
_LOG_LINES: Final = 3
_REASONS: Final = {
    "Priority": "other jobs have a higher priority",
    "Resources": "the requested resources are in use",
    "PartitionTimeLimit": "--time exceeds the partition's limit, so the allocation will not start. Connect "
    "again with a lower --time",
    "PartitionDown": "the partition is down",
    "JobHeldUser": "you have put it on hold",
    "JobHeldAdmin": "an administrator has put it on hold",
}
# A login shell, so that `module` is defined.
_SCRIPT: Final = """\
#!/bin/bash -l
unset PYTHONHOME PYTHONPATH
trap 'echo "lakeshore: this command failed with status $?: $BASH_COMMAND" >&2' ERR
set -e
eval {setup}
cd {home}/current
exec "$(pwd -P)/bin/python" -P -m lakeshore.agent node -- {arguments} {home}
"""

_log = logging.getLogger("lakeshore.agent")


@dataclass(slots=True)
class _Allocation:
    """An allocation that has not ended. For `request`, `has_worked` and `workers`, see `Report`."""

    namespace: str
    queue: str
    request: str
    has_worked: bool = False
    workers: list[str] = field(default_factory=list)


@dataclass(slots=True)
class _Failures:
    """The consecutive failures of a queue's allocations, with the text and the Unix time of the latest."""

    count: int
    text: str
    at: float


@dataclass(slots=True)
class _State:
    """What the next agent needs to continue. Each dict is by queue, except `live`, which is by SLURM's id.

    `login` is a digest of the environment variables that new allocations inherit.
    """

    options: dict[str, SlurmOptions] = field(default_factory=dict)
    live: dict[str, _Allocation] = field(default_factory=dict)
    failures: dict[str, _Failures] = field(default_factory=dict)
    login: str = ""


class Allocations:
    """The allocations of one agent.

    Attributes
    ----------
    problems, delays : dict
        See `lakeshore.planes.ssh.protocol.Status`.
    """

    def __init__(self, layout: Layout, store: Dispatch, kernels: KernelLogins) -> None:
        self._kernels = kernels
        self._layout, self._state = layout, _read_state(layout)
        self._store = store
        self._heard_at: dict[str, float] = {}  # for the allocations that are reporting
        self._renew_at = -math.inf
        # The lock is held during SLURM's commands, so `hear` and `orders_for` must not need it.
        self._lock, self._is_stopping = Lock(), False
        self._saved = asdict(self._state)
        self._listed: dict[str, SlurmJob] = {}
        self._reports: dict[str, tuple[str, Report]] = {}
        self._finished: set[str] = set()
        self._n_slots: dict[str, int] = {}
        self._short_since: dict[tuple[str, str], float] = {}
        self._unserved_since: dict[tuple[str, str], float] = {}
        self._outage: str | None = None
        self._poll_at, self._pause = -math.inf, _FIRST_POLL_SECONDS
        self.problems: dict[str, str] = {}
        self.delays: dict[str, str] = {}

    @property
    def options(self) -> dict[str, SlurmOptions]:
        """The options of each queue that has its own. If there are any, all jobs use SLURM."""
        return self._state.options

    @property
    def has_live(self) -> bool:
        """Whether any allocation is pending or running."""
        return bool(self._state.live)

    def _options_of(self, queue: str) -> SlurmOptions:
        return options_of(queue, self.options)

    def _digest(self, options: SlurmOptions) -> str:
        """Return a value that differs if an allocation has other options, or inherited an older login."""
        return options.digest + self._state.login

    def check(self, namespace: str, queue: str, options: SlurmOptions) -> None:
        """Raise `ValueError` if SLURM rejects new options. Known ones pass even while SLURM is down."""
        known = self.options.get(queue)
        try:
            if known is None or known.digest != options.digest:
                commands.check(*self._request(namespace, queue, options))
        except SlurmFailed as error:
            raise ValueError(f"SLURM did not accept --slurm {options.sbatch!r}: {error}") from None

    def configure(
        self, queue: str, options: SlurmOptions | None, login: str, kernel: str | None = None
    ) -> None:
        """Set the options of a queue, unless they are None, and give all queues another try.

        `login` is the digest of the login environment, or empty if that is unknown. This returns when the
        allocations with other options or another environment take no more jobs. With `kernel`, the options
        are for that `KernelQueue.group`.
        """
        with self._lock:
            self._state.options = self.options | self._changes(queue, options, kernel)
            self._state.login = login or self._state.login
            self._state.failures, self.problems = {}, {}
            self._save()
        self._wait_for(lambda report: report.is_draining or self._may_continue(report))

    def _changes(
        self, queue: str, options: SlurmOptions | None, kernel: str | None
    ) -> dict[str, SlurmOptions]:
        """Return the options to store. Of a kernelspec and its queue, one without any gets the other's."""
        if kernel is None:
            return {} if options is None else {queue: options}
        if options is None:
            return {kernel: self._options_of(queue)}
        if self.options.get(queue) in (None, self.options.get(kernel)):
            return {queue: options, kernel: options}
        return {kernel: options}

    def _may_continue(self, report: Report) -> bool:
        """Return whether an allocation is up to date. A kernel keeps the one in which it has started."""
        return bool(kernel_of(report.queue)) or report.request == self._digest(self._options_of(report.queue))

    def _limit_of(self, queue: str) -> int:
        """Return how many allocations a queue may have. The kernels of one kernelspec share its limit."""
        limit = self._options_of(queue).allocations
        kernel = kernel_of(queue)
        if kernel is None:
            return limit
        others = [kernel_of(each.queue) for each in self._state.live.values() if each.queue != queue]
        return int(sum(other.group == kernel.group for other in others if other) < limit)

    def _wait_for(self, condition: Callable[[Report], bool]) -> None:
        """Wait for a limited time until the latest report of each allocation meets a condition."""
        deadline = time.monotonic() + _OBEY_SECONDS
        poll_until(lambda: all(condition(each) for _, each in self._reports.copy().values()), deadline, 0.05)

    def _request(self, namespace: str, queue: str, options: SlurmOptions) -> tuple[list[str], str]:
        """Return the options and the script for sbatch. Later options override earlier ones."""
        home = self._layout.home
        pattern = f"{str(self._layout.folder('logs')).replace('%', '%%')}/slurm-%j.log"
        ours = [f"--output={pattern}", f"--error={pattern}", f"--chdir={home}", "--no-requeue"]
        script = _SCRIPT.format(
            setup=shlex.quote(options.setup),
            home=shlex.quote(str(home)),
            arguments=shlex.join([namespace, queue, self._digest(options)]),
        )
        return [f"--job-name=lakeshore-{queue}", *options.words, *ours], script

    def hear(self, namespace: str, report: Report) -> None:
        """Record the state of an allocation."""
        was_silent = report.id not in self._heard_at
        self._heard_at[report.id] = time.monotonic()
        self._reports[report.id] = namespace, report
        if was_silent:  # a suspension postpones the time limit
            self._listed.pop(report.id, None)
        if was_silent or report.is_done:
            self._poll_soon()

    def orders_for(
        self, namespace: str, report: Report, specs: dict[str, WorkerSpec], demand: Demand
    ) -> Orders:
        """Return what an allocation should do."""
        if self._is_stopping or not self.options:
            return Orders("stop")
        options, job = self._options_of(report.queue), self._listed.get(report.id)
        unserved = self._unserved_jobs(namespace, report, specs, demand)
        return Orders(
            "work" if self._may_continue(report) else "drain",
            specs,
            dict(demand.get((namespace, report.queue), {})),
            options.idle,
            limit=job.limit if job else None,
            seconds_left=job.ends_at - time.monotonic() if job and job.ends_at else None,
            guests={queue: jobs for queue, jobs in unserved.items() if self._suits(report, queue)},
        )

    def _unserved_jobs(
        self, namespace: str, report: Report, specs: Mapping[str, WorkerSpec], demand: Demand
    ) -> dict[str, dict[str, int]]:
        """Return a kernel's jobs that have got no allocation, by queue. The user may not get a second."""
        kernel = kernel_of(report.queue)
        if kernel is None:
            return {}
        jobs = {}
        for (ns, queue), since in self._unserved_since.items():
            ready = demand.get((ns, queue), Counter())
            own = {id: count for id, count in ready.items() if id in specs and specs[id].kernel == kernel.id}
            if own and ns == namespace and time.monotonic() > since + _GUEST_SECONDS:
                jobs[queue] = own
        return jobs

    def _suits(self, report: Report, queue: str) -> bool:
        """Return whether an allocation has the options of a queue."""
        return report.request.startswith(self._options_of(queue).digest)

    def _note_unserved(self, demand: Demand) -> None:
        served = {
            (each.namespace, each.queue) for id, each in self._state.live.items() if not self._is_pending(id)
        }
        now = time.monotonic()
        self._unserved_since = {each: self._unserved_since.get(each, now) for each in demand.keys() - served}

    def _poll_soon(self) -> None:
        self._poll_at, self._pause = -math.inf, _FIRST_POLL_SECONDS

    def adjust(self, specs: Mapping[str, WorkerSpec], demand: Demand) -> None:
        """Note which allocations have ended, and request or cancel others to match the ready jobs."""
        with self._lock:
            try:
                self._note_silence()
                if (self._state.live or self._reports or demand) and time.monotonic() >= self._poll_at:
                    self._poll()
                self._take_reports()
                self._renew_suspended()
                self._note_unserved(demand)
                self._short_since = {each: at for each, at in self._short_since.items() if each in demand}
                if self._outage is None and not self._is_stopping:
                    for namespace, queue in {
                        *demand,
                        *((a.namespace, a.queue) for a in self._state.live.values()),
                    }:
                        self._scale(namespace, queue, specs, demand.get((namespace, queue), Counter()))
            except SlurmFailed as error:
                self._pause_for(error)
            finally:
                self._explain(specs, demand)
                self._save()

    def _note_silence(self) -> None:
        for id, heard_at in self._heard_at.copy().items():
            if time.monotonic() > heard_at + _SILENT_SECONDS:
                del self._heard_at[id]
                self._poll_soon()

    def _is_suspended(self, id: str) -> bool:
        job = self._listed.get(id)
        return job is not None and job.is_suspended

    def _renew_suspended(self) -> None:
        if time.monotonic() >= self._renew_at:
            self._renew_at = time.monotonic() + _RENEW_SECONDS
            for id, allocation in self._state.live.items():
                if self._is_suspended(id):
                    self._claims_of(allocation).renew()

    def _claims_of(self, allocation: _Allocation) -> Claims:
        return Claims(NamespaceStore(self._store, allocation.namespace), allocation.queue, allocation.workers)

    def _log_of(self, id: str) -> Path:
        return self._layout.folder("logs") / f"slurm-{id}.log"

    def _poll(self) -> None:
        self._poll_at, self._pause = (
            time.monotonic() + self._pause,
            min(_LAST_POLL_SECONDS, self._pause * 1.3),
        )
        try:
            listed = commands.own_jobs()
        except SlurmFailed as error:  # which proves nothing about the allocations
            self._outage = str(error)
            return
        self._outage = None
        self._listed = listed.copy()  # `hear` changes it in another thread
        active = {id for id, job in listed.items() if not job.has_ended}
        self._take_reports()
        for id in list(self._state.live):
            if id not in active or self._is_dying_of_memory(id):
                self._finish(id, None)
        for id in set(self._reports) - active:
            del self._reports[id]
        self._finished &= active
        forget_ended(self._layout.folder("work"), active)
        forget_ended_writers(self._layout.folder("work"), active)

    def _is_dying_of_memory(self, id: str) -> bool:
        """Return True before the final state, because freeing much memory can take longer than a lease."""
        job = self._listed.get(id)
        return job is not None and job.state == "COMPLETING" and is_out_of_memory(None, self._log_of(id))

    def _take_reports(self) -> None:
        for id, (namespace, report) in self._reports.copy().items():
            job = self._listed.get(id)
            if id not in self._state.live:
                if id in self._finished or job is None or job.has_ended:
                    continue
                # sbatch may submit a job although it reports a timeout.
                self._state.live[id] = _Allocation(namespace, report.queue, report.request)
            self._state.live[id].has_worked |= report.has_worked
            self._state.live[id].workers = report.workers
            if report.n_slots:
                self._n_slots[report.request] = report.n_slots
            if report.is_done:
                self._finish(id, report)

    def _finish(self, id: str, last: Report | None) -> None:
        """Forget an allocation that has ended, and count it as a failure unless it did its work."""
        allocation = self._state.live.pop(id)
        self._finished.add(id)
        if last is None:
            self._end_claims(id, allocation)
        if last is not None and last.error is not None:
            self._fail(allocation, f"SLURM job {id} failed: {last.error}")
        elif allocation.has_worked:
            self._state.failures.pop(allocation.queue, None)
            if last is not None and kernel_of(allocation.queue):  # every pause of its user would leave one
                self._log_of(id).unlink(missing_ok=True)
        elif last is None:
            self._fail(allocation, self._autopsy(id))

    def _end_claims(self, id: str, allocation: _Allocation) -> None:
        """Deal with the jobs of an allocation that was killed before its workers could return them."""
        job = self._listed.get(id)
        state = None if job is None else job.state
        if state and kernel_of(allocation.queue) and allocation.has_worked:
            with contextlib.suppress(OSError), self._log_of(id).open("a", encoding="utf-8") as log:
                log.write(f"lakeshore: the allocation ended as {state}\n")  # `commands` reads it
        claims = self._claims_of(allocation)
        if is_out_of_memory(state, self._log_of(id)):
            claims.fail_for_memory(id)
        elif state in ("CANCELLED", "PREEMPTED"):
            claims.release()
        else:  # the job may be the cause, so this counts as a loss
            claims.expire()

    def _autopsy(self, id: str) -> str:
        """Describe an allocation that ended before it ran a job."""
        job = self._listed.get(id)
        log = self._log_of(id)
        subject = f"SLURM job {id} ended{f' as {job.state}' if job else ''} before it ran a lakeshore job"
        if job is not None and job.state == "CANCELLED":
            return subject
        if not log.exists():
            return (
                f"{subject}, and wrote no log. If the compute nodes cannot write to {self._layout.home}, set "
                "LAKESHORE_HOME on the cluster to a shared directory"
            )
        lines = [one_line(line, 600) for line in last_output(log) if line.strip()]
        return f"{subject}: {' / '.join(lines[-_LOG_LINES:]).removesuffix('.')} (see {log})"

    def _fail(self, allocation: _Allocation, text: str) -> None:
        _log.warning("%s", text)
        if allocation.request == self._digest(self._options_of(allocation.queue)):
            before = self._state.failures.get(allocation.queue)
            self._state.failures[allocation.queue] = _Failures(
                before.count + 1 if before else 1, text, time.time()
            )

    def _report_of(self, id: str) -> Report | None:
        return self._reports[id][1] if id in self._reports else None

    def _is_coming(self, id: str) -> bool:
        """Return whether an allocation has yet to start its first worker."""
        report = self._report_of(id)
        return report is None or not (report.n_slots or report.is_draining)

    def _is_pending(self, id: str) -> bool:
        job = self._listed.get(id)
        return id not in self._reports and (job is None or job.state == "PENDING")

    def _scale(
        self, namespace: str, queue: str, specs: Mapping[str, WorkerSpec], ready: Counter[str]
    ) -> None:
        options, live = self._options_of(queue), self._state.live
        request = self._digest(options)
        own = [id for id, each in live.items() if (each.namespace, each.queue) == (namespace, queue)]
        current = [id for id in own if live[id].request == request]
        n_ready = sum(count for id, count in ready.items() if id in specs)

        # A pending allocation keeps its place in SLURM's queue for as long as any job is ready.
        n_excess = max(len(own) - self._limit_of(queue), 0 if n_ready else len(own))
        pending = [id for id in reversed(own) if self._is_pending(id)]
        if unwanted := {*pending[:n_excess], *(id for id in pending if id not in current)}:
            commands.cancel_pending(unwanted)
            for id in unwanted:  # one that has just started is adopted again when it reports
                del live[id]
            return

        n_coming = sum(map(self._is_coming, current))
        n_each = self._n_slots.get(request) or max((spec.workers for spec in specs.values()), default=1)
        n_wanted = min(math.ceil(n_ready / n_each) - n_coming, self._limit_of(queue) - len(own))
        if (failures := self._state.failures.get(queue)) is not None:
            is_too_early = time.time() < failures.at + _RETRY_SECONDS * failures.count**2
            n_wanted = 0 if is_too_early or failures.count >= MOST_FAILURES else min(n_wanted, 1 - n_coming)
        awake = [id for id in current if not self._is_suspended(id)]
        serving = [report for id in awake if (report := self._report_of(id)) and not report.is_draining]
        if n_wanted <= 0 or any(report.n_busy < report.n_slots for report in serving):
            self._short_since.pop((namespace, queue), None)
            return
        short_since = self._short_since.setdefault((namespace, queue), time.monotonic())
        for _ in range(0 if serving and time.monotonic() < short_since + _SETTLE_SECONDS else n_wanted):
            allocation = _Allocation(namespace, queue, request)
            login = self._kernels.of(queue)
            try:
                id = commands.submit(
                    *self._request(namespace, queue, options), login.variables() if login else None
                )
            except SlurmFailed as error:
                self._refused(allocation, error, has_others=bool(own))
                return
            _log.info("requested SLURM job %s for queue %r", id, queue)
            live[id] = allocation
            own.append(id)
            self._save()
            self._poll_soon()

    def _refused(self, allocation: _Allocation, error: SlurmFailed, *, has_others: bool) -> None:
        """Count a failure of sbatch, unless SLURM is down or may only be limiting the number of jobs."""
        self._poll()
        if self._outage is None and not has_others:
            self._fail(allocation, f"SLURM did not accept the request: {error}")
        else:
            self._pause_for(error)

    def _pause_for(self, error: SlurmFailed) -> None:
        self._outage, self._poll_at = str(error), time.monotonic() + _LAST_POLL_SECONDS

    def _explain(self, specs: Mapping[str, WorkerSpec], demand: Demand) -> None:
        problems, delays = {}, {}
        for queue, failures in self._state.failures.items():
            if failures.count >= MOST_FAILURES:
                problems[queue] = (
                    f"{failures.text}. After {failures.count} failures in a row, no more allocations are "
                    "requested. Fix the problem, and connect again"
                )
        for queue in {queue for _, queue in demand} - problems.keys():
            if (text := self._delay_of(queue)) is not None:
                delays[queue] = text
        advice = {
            queue: self._advice_beside(report)
            for namespace, report in self._reports.copy().values()
            for queue in self._unserved_jobs(namespace, report, specs, demand)
            if report.id in self._state.live and not self._suits(report, queue)
        }
        for texts in (problems, delays):
            for queue in texts.keys() & advice.keys():
                texts[queue] += f". {advice[queue]}"
        self.problems, self.delays = problems, delays

    def _advice_beside(self, kernel: Report) -> str:
        """Return what to do about a job that may be waiting for the allocation of its own kernel."""
        text = (
            f"The job's kernel holds SLURM job {kernel.id}, which has other options. If you cannot have both "
            "at once, interrupt the cell and run `%lakeshore kernel stop`. The job can then run, and "
            "`%lakeshore load` gets its result afterwards"
        )
        alike = [each for each in self.options if self._suits(kernel, each) and not is_group(each)]
        return f"{text}. Jobs of queue {alike[0]!r} can share the kernel's allocation" if alike else text

    def _delay_of(self, queue: str) -> str | None:
        own = [id for id, each in self._state.live.items() if each.queue == queue]
        coming = sorted(filter(self._is_coming, own), key=self._is_pending)
        parts = [f"{failures.text}. Trying again"] if (failures := self._state.failures.get(queue)) else []
        if coming:
            parts.append(_progress(coming[0], self._listed.get(coming[0])))
        elif self._outage is not None:
            parts.append(f"SLURM is not accepting requests: {self._outage}. Trying again")
        elif suspended := list(filter(self._is_suspended, own)):
            parts.append(f"SLURM job {suspended[0]} is suspended")
        elif kernel_of(queue):
            if not (own or self._limit_of(queue)):
                limit = self._options_of(queue).allocations
                parts.append(
                    f"other kernels have all allocations (--allocations {limit}). "
                    "To end one now, run `lakeshore kernel stop`"
                )
        elif len(own) >= (limit := self._options_of(queue).allocations):
            reports = [report for id in own if (report := self._report_of(id))]
            if all(report.is_draining or report.n_busy >= report.n_slots for report in reports):
                parts.append(
                    f"all allocations are busy, and no more can be requested (--allocations {limit})"
                )
        return ". ".join(parts) or None

    def stop(self) -> None:
        """Make the running allocations return their jobs, and cancel all allocations."""
        with self._lock:
            self._is_stopping = True
            ids = set(self._state.live)
            with contextlib.suppress(SlurmFailed):
                commands.cancel_pending(ids)
        self._wait_for(lambda report: report.is_done)
        with self._lock:
            try:
                commands.cancel(ids)
            except SlurmFailed as error:
                _log.error("could not cancel the SLURM jobs %s: %s", ", ".join(sorted(ids)), error)
            else:
                self._state.live = {}
                self._save()

    def _save(self) -> None:
        if (data := asdict(self._state)) != self._saved:
            save_json(self._layout.allocations, data)
            self._saved = data


def _progress(id: str, job: SlurmJob | None) -> str:
    """Describe an allocation that has not started a worker yet."""
    if job is not None and job.state != "PENDING":
        return f"SLURM job {id} is starting"
    text = f"SLURM job {id} is pending"
    if job is None or job.reason in ("", "None"):
        return text
    text += f" ({job.reason}{f': {_REASONS[job.reason]}' if job.reason in _REASONS else ''})"
    wait = (job.starts_at or 0.0) - time.time()
    # If the running jobs have no time limit, SLURM's estimate is a year.
    return (
        f"{text}, and is expected to start in {duration(wait // 60 * 60)}"
        if 60 < wait < 300 * 86400
        else text
    )


def _read_state(layout: Layout) -> _State:
    """Read what an earlier agent has saved. An error is raised, or jobs would run on the login node."""
    try:
        data = json.loads(layout.allocations.read_bytes())
        return _State(
            {queue: known_fields(SlurmOptions, each) for queue, each in data["options"].items()},
            {id: known_fields(_Allocation, each) for id, each in data["live"].items()},
            {queue: known_fields(_Failures, each) for queue, each in data["failures"].items()},
            data.get("login", ""),
        )
    except FileNotFoundError:
        return _State()
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise SlurmFailed(
            f"{layout.allocations} is damaged ({error!r}). Delete it, and connect again with --slurm"
        ) from None
