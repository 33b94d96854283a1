"""The ``"lakeshore"`` backend for joblib, which runs `joblib.Parallel` and scikit-learn on a queue's workers.

Importing this module registers the backend. `import lakeshore` also does if joblib is already imported.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import joblib  # type: ignore[import-untyped]
from joblib.parallel import (  # type: ignore[import-untyped]
    AutoBatchingMixin,
    BatchedCalls,
    FallbackToBackend,
    ParallelBackendBase,
    ThreadingBackend,
)

from lakeshore import wire
from lakeshore.base import hooks
from lakeshore.base.text import nearest
from lakeshore.cell_jobs.reuse.studies import Instructions, StudyCall, Unidentified, function_of
from lakeshore.context import current
from lakeshore.functions.options import Options
from lakeshore.functions.pickler import loads
from lakeshore.functions.source import label_of
from lakeshore.functions.thunk import Thunk
from lakeshore.ids import new_id
from lakeshore.operations.ownership import own_key
from lakeshore.planes.contract import Plane, check_name, check_whole
from lakeshore.pools import futures, shared_values, study
from lakeshore.pools.batch import Batch, Call, with_own_arrays
from lakeshore.pools.calls import limited, pooled
from lakeshore.pools.futures import Watcher
from lakeshore.queues.sync import SyncQueue
from lakeshore.states import State
from lakeshore.tracking.patches import reporting_looks

AHEAD = 16
STUDY_AHEAD = 100
"""The default `n_jobs` without and with a study, since a queue has no fixed number of workers. joblib submits
twice as many tasks in advance, and the tasks of a study keep running if this process exits."""


class Backend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    """A joblib backend that runs tasks as jobs on a queue.

    Select it with ``joblib.parallel_config("lakeshore", ...)``, which passes its keywords to this class.

    Parameters
    ----------
    queue : str or SyncQueue
        The queue that tasks are submitted to. Defaults to ``"joblib"``.
    study : str, optional
        A name under which results are reused. A task that has already succeeded in this study is not run
        again, even if another process submitted it. In a study, each task is a separate job.
    dispatch : Plane, optional
        The plane to use if `queue` is a name. Defaults to the process's default plane.
    initializer : callable, optional
        A function to call on the worker before the tasks of each job.
    initargs : iterable
        The arguments for `initializer`.
    **options
        The options that joblib passes to every backend: `nesting_level` and `inner_max_num_threads`.

    Raises
    ------
    TypeError
        If an option is unknown.

    Examples
    --------
    >>> import joblib
    >>> import lakeshore.joblib
    >>> with joblib.parallel_config("lakeshore", queue="grid", study="svm-1"):
    ...     search.fit(X, y)
    """

    supports_retrieve_callback = True
    supports_inner_max_num_threads = True
    default_n_jobs = -1

    def __init__(
        self,
        queue: str | SyncQueue = "joblib",
        *,
        study: str | None = None,
        dispatch: Plane | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        **options: Any,
    ) -> None:
        for name in options.keys() - {"nesting_level", "inner_max_num_threads"}:  # joblib would accept any
            hint = nearest(name, ("queue", "study", "dispatch", "initializer", "initargs"))
            raise TypeError(f'joblib backend "lakeshore": unknown option {name!r}.{hint}')
        super().__init__(**options)
        self._queue = SyncQueue(queue, dispatch=dispatch) if isinstance(queue, str) else queue
        self._study = None if study is None else check_name(study, "study")
        self._id = new_id()
        self._watcher = Watcher(self._queue)
        self._default_initializer = self._initializer = _Initializer.of(initializer, initargs)
        self._seconds = 0.0
        self.start_call()

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return the number of concurrent tasks that joblib should assume."""
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        return AHEAD if self._study is None else STUDY_AHEAD

    def configure(self, n_jobs: int = 1, parallel: Any = None, **options: Any) -> int:
        """Prepare for one call of `Parallel`, and return the effective `n_jobs`."""
        for name in ("queue", "study", "dispatch"):
            if name in options:  # the options of `Parallel` arrive after the backend has been created
                raise TypeError(
                    f"Parallel does not accept {name}=. Set it in a "
                    f"`with joblib.parallel_config('lakeshore', {name}=...):` block instead."
                )
        if self.nesting_level and self._is_in_own_queue():
            # Tasks that wait for jobs of their own queue could occupy all of its workers.
            raise FallbackToBackend(ThreadingBackend(nesting_level=self.nesting_level))
        given = _Initializer.of(options.get("initializer"), options.get("initargs", ()))
        self._initializer = given or self._default_initializer
        return super().configure(n_jobs, parallel, **options)  # type: ignore[no-any-return]

    def _is_in_own_queue(self) -> bool:
        """Return whether the caller is a job of the queue that its tasks would go to."""
        job = current().invocation_id
        if job is None:
            return False
        row = self._queue.status(job)
        return row is not None and row["queue"] == self._queue.name

    def start_call(self) -> None:
        """Reset the task counts at the start of a call."""
        self._call = _Call()
        if self._study is not None:
            self._call.study = StudyCall(self._study)

    def stop_call(self) -> None:
        """Report how many tasks of the study were reused, and how many cannot be reused."""
        call = self._call
        study = f"study {self._study!r}"
        if call.known:
            print(f"{study}: {call.known} of {call.tasks} tasks were already done")  # noqa: T201 - output for the user
        for reason, count in call.unidentified.items():
            print(f"{study}: {count} of {call.tasks} tasks cannot be reused: {reason}", file=sys.stderr)  # noqa: T201 - output for the user

    def terminate(self) -> None:
        """Reset the timing statistics that determine the batch size."""
        self.reset_batch_stats()

    def compute_batch_size(self) -> int:
        """Return the number of tasks per job."""
        return 1 if self._study is not None else super().compute_batch_size()

    def submit(
        self, func: Any, callback: Callable[[Any], None] | None = None
    ) -> concurrent.futures.Future[Any]:
        """Submit a batch of tasks as one job."""
        outcome: concurrent.futures.Future[Any] = concurrent.futures.Future()
        if callback is not None:
            outcome.add_done_callback(callback)
        with _failing(outcome):
            self._submit(list(func.items), outcome)
        return outcome

    def _submit(self, tasks: list[Call], outcome: concurrent.futures.Future[Any]) -> None:
        options: dict[str, Any] = {}
        if self.inner_max_num_threads is not None:
            options["threads"] = check_whole(self.inner_max_num_threads, "inner_max_num_threads", 1)
        call = self._call
        call.tasks += len(tasks)
        first_function, _, _ = tasks[0]
        name = label_of(function_of(first_function))
        key = None
        if call.study is not None:
            try:
                key, options["record"] = call.study.key_of(tasks, self._initializer)
            except Unidentified as reason:
                call.unidentified[str(reason)] += len(tasks)
        sent_tasks = tasks
        if self._initializer is not None:
            sent_tasks = [(self._initializer.call, (fn, *args), kwargs) for fn, args, kwargs in tasks]
        work = Thunk(
            _run_tasks, (sent_tasks, self.nesting_level or 0), options, Options(retries=0, name=name)
        )
        job = pooled(work, self._id)
        sent = futures.Sent((function_of(fn), args, kwargs) for fn, args, kwargs in tasks)
        self._start(_Request(job, key, sent, len(tasks), outcome))

    def _start(self, request: _Request, *, replaced: str = "") -> None:
        """Submit a job, unless the study has a pending job or a still valid result under its key.

        `replaced` is the id of a job whose result is stale.
        """
        job = self._submit_once(request, replaced)
        call = self._call
        outcome = request.outcome
        n_known = request.n_tasks if job.state == State.SUCCEEDED else 0
        # Keep the arguments alive only if the job may have to be submitted again.
        unchecked = None if job.is_new else request

        def end(future: concurrent.futures.Future[Any]) -> None:
            with _failing(outcome):
                error = None if future.cancelled() else future.exception()
                if error is not None:
                    outcome.set_exception(error)  # not raised, because it may be a `KeyboardInterrupt`
                    return
                results, seconds, *records = futures.of_batch(future.result(), job.id)
                if unchecked is not None:
                    assert call.study is not None  # only its jobs have a key
                    if not call.study.is_current(next(iter(records), None)):
                        self._start(unchecked, replaced=job.id)
                        return
                call.known += n_known
                outcome.set_result((results, seconds))

        self._watcher.follow(job.id, request.sent).add_done_callback(end)

    def _submit_once(self, request: _Request, replaced: str) -> _Job:
        """Submit a job, or find the job that has its key. The key of a replacement ends in the old id."""
        new = new_id()
        while True:
            key = own_key(self._queue.plane, request.key)
            if key is not None and replaced:
                key += f"/{replaced}"
            id = self._queue.submit(request.job, id=new, key=key)
            if id == new:
                return _Job(id, is_new=True)
            row = self._queue.status(id)
            state = None if row is None else row["state"]
            if state not in (State.FAILED, State.CANCELLED):
                return _Job(id, is_new=False, state=state)
            replaced = id  # submit a new job, because a requeued one would use outdated data

    apply_async = submit  # its name before joblib 1.5

    def retrieve_result_callback(self, out: concurrent.futures.Future[Any]) -> Any:
        """Return the results of a batch."""
        results, self._seconds = out.result()
        return results

    def batch_completed(self, batch_size: int, duration: float) -> None:
        """Adjust the batch size to this batch's run time. `duration` would include the time in the queue."""
        super().batch_completed(batch_size, self._seconds)

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Cancel the tasks after an error or Ctrl-C. The tasks of a study keep running, to be reused."""
        if self._study is None:
            # The newest come first, so that a freed worker cannot start one.
            for future in reversed(self._watcher.futures()):
                self._queue.cancel(future.id)


@dataclass(slots=True)
class _Call:
    """The counts of a study, and its decisions, during one call of `Parallel`."""

    tasks: int = 0
    known: int = 0
    unidentified: Counter[str] = field(default_factory=Counter)  # the number of tasks per reason
    study: StudyCall | None = None


class _Request(NamedTuple):
    """A batch of tasks as a job, with its key in the study and the future that joblib waits for."""

    job: Thunk
    key: str | None
    sent: futures.Sent
    n_tasks: int
    outcome: concurrent.futures.Future[Any]


class _Job(NamedTuple):
    """The job for a request. `state` is that of a job which already existed."""

    id: str
    is_new: bool
    state: str | None = None


@contextlib.contextmanager
def _failing(outcome: concurrent.futures.Future[Any]) -> Iterator[None]:
    """Set any error on the future, because joblib submits from callbacks, whose errors would be lost."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - as above
        outcome.set_exception(error)


# The code below runs on a worker. Stored jobs refer to these functions and classes by name.


@dataclass(slots=True)
class _Initializer:
    """Runs the initializer once per pickle. The tasks in that pickle share their globals with it."""

    fn: Callable[..., object]
    args: tuple[Any, ...]
    has_run: bool = False

    @classmethod
    def of(cls, fn: Callable[..., object] | None, args: Iterable[Any]) -> _Initializer | None:
        if fn is not None and not callable(fn):
            raise TypeError(f"initializer must be a callable, got {type(fn).__name__}")
        return None if fn is None else cls(fn, tuple(args))

    def call(self, task: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not self.has_run:
            self.has_run = True
            self.fn(*self.args)
        return task(*args, **kwargs)


def _run_tasks(
    tasks: list[Call], nesting_level: int, threads: int | None = None, record: Instructions | None = None
) -> tuple[Any, ...]:
    """Run a batch. Return its results, its run time in seconds and, in a study, the files that it read."""
    nested = ThreadingBackend(nesting_level=nesting_level).get_nested_backend()
    with contextlib.ExitStack() as stack:
        # It sets the backend for nested calls.
        batched = BatchedCalls([(Batch().run, (with_own_arrays(tasks),), {})], nested)
        if threads is not None:
            stack.enter_context(limited(threads, Backend.MAX_NUM_THREADS_VARS))
        records = []
        if record is not None:
            stack.enter_context(reporting_looks())
            records.append(stack.enter_context(study.recording(record)))
        began = time.monotonic()
        (results,) = batched()
        seconds = time.monotonic() - began
    return results, seconds, *records


# The jobs of releases up to 0.6.0 refer to the following by name. They have their tasks as pickles.

_shared_value = shared_values.shared_value


def _fetch_result() -> Callable[[str], Any] | None:
    return wire.fetch_result.get()


def _run(fetch: Any, search: str, data: bytes, *tasks: wire.Pickled, **options: Any) -> tuple[Any, ...]:
    batched = shared_values.load_batch(data, search, fetch)
    own = shared_values.for_task
    items = [loads(task.data, task.buffers) for task in tasks] or [
        (function, tuple(map(own, args)), {name: own(value) for name, value in kwargs.items()})
        for function, args, kwargs in batched.items
    ]
    hooks.after_earlier_pickles()
    return _run_tasks(items, batched._backend.nesting_level - 1, **options)


joblib.register_parallel_backend("lakeshore", Backend)
