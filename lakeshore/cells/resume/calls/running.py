"""Run a submitted call as a cell that takes snapshots, in a process that runs no other job meanwhile."""

from __future__ import annotations

import ast
import contextlib
import functools
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from itertools import chain
from pathlib import Path
from types import FunctionType
from typing import Any, Final, NoReturn, cast

from lakeshore.analysis import bytecode, function_copies, modules
from lakeshore.base.integrations import registry
from lakeshore.base.patching import Assigned, tolerating
from lakeshore.cells.call_changes import watched
from lakeshore.cells.clients import kinds, lending
from lakeshore.cells.ending import variables_in
from lakeshore.cells.pickling.changes import Changes
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.request import Cell, Snapshots
from lakeshore.cells.resident.job_variables import Preview, packed_preview
from lakeshore.cells.resume.bodies import Point, function_behind
from lakeshore.cells.resume.calls.stream import RESULT, YIELDED, Stream
from lakeshore.cells.resume.entries.first_call import wrapping_of
from lakeshore.cells.resume.files import set_aside
from lakeshore.cells.resume.job_session import JobSession, latest_snapshot
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.position import Position
from lakeshore.cells.resume.process.sources import Sources
from lakeshore.cells.resume.process.user_code import UserCode, home_of, layers_of
from lakeshore.cells.resume.snapshots import Snapshot, State
from lakeshore.cells.settings import environment
from lakeshore.functions import submitter
from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.project import module_origins
from lakeshore.functions.project.mentions import parts_of, strings_among
from lakeshore.functions.source import label_of, show_texts
from lakeshore.functions.yields import Yields
from lakeshore.operations.stored import SavingReport
from lakeshore.tracking import accesses, native
from lakeshore.tracking.accesses import Access
from lakeshore.tracking.patches import reporting_looks
from lakeshore.tracking.reads import Reads
from lakeshore.wire.parcel_records import Kind
from lakeshore.wire.resumable import Resume
from lakeshore.worker import os_process
from lakeshore.worker.children import gpu_use
from lakeshore.worker.output import Sink
from lakeshore.worker.running.results import Results
from lakeshore.worker.running.state import RunState

_FILE: Final = str(Path(__file__).with_name("<call>"))
"""The file name of the cell. It is within the package, so that tracebacks omit its frame."""
FUNCTION: Final = "_lakeshore_function"
ARGS: Final = "_lakeshore_args"
KWARGS: Final = "_lakeshore_kwargs"
ADVANCE: Final = "__lakeshore_advance__"
CODE: Final = f"{RESULT} = {FUNCTION}(*{ARGS}, **{KWARGS})\nwhile {ADVANCE}():\n    pass\n"
"""The cell. Snapshots contain the numbers of its statements, and the names of its variables."""
_NOTEBOOKS: Final = Kind.CELL.name_for("the notebook's ")
_CHANGED: Final = Kind.CELL.name_for("the changed variables")
_THE_CELL: Final = re.compile(r"\b([Tt]he (resumed )?)cell\b")


class ResumingCall:
    """A call that continues from its job's snapshot. It takes over the list and the dict of its arguments.

    Attributes
    ----------
    yields : Yields
        Once the call has returned, the keys that it has yielded in all attempts.
    """

    def __init__(
        self, state: RunState, results: Results, fn: Any, args: list[Any], kwargs: dict[str, Any]
    ) -> None:
        self.yields = Yields()
        self._state = state
        self._results = results
        self._option: Resume = state.envelope.fn["resume"]
        self._variables = _variables_for(fn, args, kwargs)
        args.clear()
        kwargs.clear()

    def __call__(self) -> Any:
        """Run the function, and its generator if it returns one. Return the result."""
        job = self._state.claimed.id
        function = _python_function(self._variables[FUNCTION])
        namespace = _namespace_for(function)
        try:
            with self._prepared(function):
                result = self._run_call(function, namespace)
        except Exception:  # the job may be requeued, and then continue from its snapshot
            environment.discard(job, may_be_requeued=True)
            raise
        finally:
            for name in (FUNCTION, ARGS, KWARGS, ADVANCE, RESULT, YIELDED):
                namespace.pop(name, None)
        environment.discard(job)
        set_aside.discard(job)
        return result

    @contextlib.contextmanager
    def _prepared(self, function: FunctionType | None) -> Iterator[None]:
        """Make the process record what the job of a cell does, as far as snapshots need it."""
        with contextlib.suppress(OSError):  # an earlier attempt may have left the credentials of clients
            environment.take_over(self._state.claimed.id, take_all=False)
        with tolerating("record the job's modules"):  # so that a snapshot can hold their changes
            module_origins.record_new()
        show_texts(self._option["sources"])  # `function_copies` reads the functions there
        with (
            _as_own_code(function),
            lending.in_job(list(self._option["sources"].values())),
            reporting_looks(),
            native.reporting(),
            Assigned(kinds.collected, None),  # the clients of a snapshot may be those of a module
        ):
            yield

    def _run_call(self, function: FunctionType | None, namespace: dict[str, Any]) -> Any:
        namespace.update(self._variables)
        self._variables.clear()
        cell = self._cell(CODE, _FILE, namespace[FUNCTION], [*namespace[ARGS], *namespace[KWARGS].values()])
        obstacle = _obstacle_of(function, namespace[FUNCTION])
        sink = self._state.sink
        earlier = latest_snapshot(cell, sink)
        stream = Stream(namespace, self._results, earlier)
        namespace[ADVANCE] = stream.advance
        reads = Reads(lambda uses: None, ())  # the result of a call is not reused, so it has no inputs
        session = CallSession(cell, namespace, stream, sink, reads, earlier)
        with (
            accesses.watching(functools.partial(_note_setting, reads)),
            session.running(),
            lending.borrowing(set(kinds.known)),
        ):
            if obstacle is not None:
                session.name_obstacle(obstacle)
            tree = ast.fix_missing_locations(session.flow.transform(ast.parse(CODE)))
            code = compile(tree, cell["file"], "exec", dont_inherit=True)
            try:
                exec(code, namespace)  # noqa: S102 - the job's own code
            finally:  # the session belongs to the job's own process
                os_process.exit_if_forked(sink.process, sys.exception())
        self.yields.continue_from(stream.yielded.keys)
        return namespace[RESULT]

    def _cell(self, code: str, file: str, function: object, arguments: list[Any]) -> Cell:
        """Return the parts of a `Cell` that snapshots use."""
        codes = UserCode.of_value(function).codes
        literals = chain.from_iterable(bytecode.string_literals(each.code) for each in codes)
        parts = {
            "code": code,
            "file": file,
            "texts": sorted({*literals, *strings_among(parts_of(arguments))}),
            "own_files": self._option["store"],
            "environment": {},
            "may_retry": False,
            "snapshots": Snapshots(every=self._option["every"]),
        }
        return cast("Cell", parts)


def _variables_for(fn: Any, args: list[Any], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Return the variables of the cell. Only a function or a method can get save points."""
    if isinstance(fn, BodyWrapper):
        return _variables_for(fn.fn, args, kwargs)
    if type(fn) is functools.partial:
        return _variables_for(fn.func, [*fn.args, *args], fn.keywords | kwargs)
    return {FUNCTION: function_behind(fn), ARGS: list(args), KWARGS: dict(kwargs)}


def _python_function(fn: Any) -> FunctionType | None:
    """Return the outermost function of the user's in a callable, or else the one within all decorators."""
    users = wrapping_of(fn, (), lambda names: modules.is_users_module(names.get("__name__"))).functions
    functions = [layer for layer in layers_of(fn) if type(layer) is FunctionType]
    return next(iter(users or reversed(functions)), None)


def _namespace_for(function: FunctionType | None) -> dict[str, Any]:
    """Return the globals of the functions that the submitter's notebook or script defines."""
    if submitter.of_job.main is not None:
        return vars(submitter.of_job.main)
    if function is not None and not _has_module(function):
        return function.__globals__
    return {"__name__": "__main__"}


def _has_module(function: FunctionType) -> bool:
    """Return False for a function whose pickle has given it a dict of its own as its globals."""
    names = function.__globals__
    return modules.namespace_of(sys.modules.get(names.get("__name__", ""))) is names


def _as_own_code(function: FunctionType | None) -> contextlib.AbstractContextManager[None]:
    """Return a context in which the function's package is saved like the user's, even if it is installed."""
    name = "" if function is None else home_of(function)
    package = name.partition(".")[0]
    is_library = modules.is_standard_or_ours(package) or package in registry.packages()
    if not package or is_library or modules.is_users_module(name):
        return contextlib.nullcontext()
    return modules.adopting(package)


def _obstacle_of(function: FunctionType | None, fn: Callable[..., Any]) -> str | None:
    """Return why a function will have no save points, if that is already certain."""
    if function is None or not modules.is_users_module(function.__globals__.get("__name__")):
        return None  # it may be a library's wrapper of a generator, or a training call
    code = function.__code__
    if bytecode.suspends(code) or code.co_name == "<lambda>":
        return None
    if function_copies.definition_of(code, function.__globals__) is not None:
        return None
    return (
        f"`{label_of(fn)}` cannot be saved while it runs, because its source is missing or was edited after "
        "its import. Define it in a cell or a file, and import the file again after each edit"
    )


def _note_setting(reads: Reads, access: Access, subject: str) -> None:
    if access in ("setting", "import's setting"):
        reads.note(access, subject)


class _AllVariables:
    """The `variables.Saved` of a call."""

    def __init__(self, namespace: dict[str, Any]) -> None:
        self.table = Table(namespace)

    def preview(self, table: Table, more: Mapping[str, Any]) -> Preview:
        failure = gpu_use.failure()
        if failure is not None:
            raise Obstacle(failure)
        values = variables_in(table.namespace) | dict(more)
        return Preview(*packed_preview(table, {}, values, Changes([], [], [])), [], [])

    def note_replaced(self, numbers: list[int]) -> None:
        """Do nothing, since the table has no objects."""


class CallSession(JobSession):
    """Stores all variables of a call, and the end of its stream, as the checkpoint of its job."""

    shares_files = True
    share_of_time = 0.025  # with the job's slower start, the option then adds less than 3 %

    def __init__(
        self,
        cell: Cell,
        namespace: dict[str, Any],
        stream: Stream,
        sink: Sink,
        reads: Reads,
        earlier: Snapshot | None,
    ) -> None:
        self._stream = stream
        super().__init__(cell, _AllVariables(namespace), sink, reads, earlier)
        self.flow.consume = stream.consume

    def name_obstacle(self, obstacle: str) -> None:
        """Report why the call cannot be saved."""
        self._report.note_obstacle(obstacle)

    def _send_report(self, report: SavingReport) -> None:
        obstacle = report["obstacle"]
        reworded = report | {
            "obstacle": obstacle and _of_a_job(obstacle),
            "notes": list(map(_of_a_job, report["notes"])),
            "remarks": list(map(_of_a_job, report["remarks"])),
        }
        super()._send_report(reworded)

    def _has_lost_an_attempt(self) -> bool:
        """Return False after an exception or a requeue, which make a call forget its earlier attempts."""
        return super()._has_lost_an_attempt() and bool(self.sink.remembered())

    def _read_sources(self) -> Sources:
        """Store no sources. The job has those that it was submitted with."""
        return {}

    def _on_point(self, point: Point) -> None:
        has_returned = point.body.caller is None and not point.place.depth
        if not has_returned:
            super()._on_point(point)

    def _position(self, point: Point, *, is_in_call: bool) -> Position:
        at = super()._position(point, is_in_call=is_in_call)
        at.dispensable |= {FUNCTION, ARGS, KWARGS}  # the function's own variables have what it still needs
        if (changed := watched.get()) is not None:
            data, at.values[_CHANGED] = changed.saved()
            at.values |= {_NOTEBOOKS + name: value for name, value in data.items()}
            at.dispensable |= {_NOTEBOOKS + name for name in data}
        return at

    def _why_delayed(self, point: Point) -> str:
        if point.body.caller is not None:
            return super()._why_delayed(point)
        if RESULT in self.namespace:
            return (
                "this generator can only be saved when it yields. Yield more often, or remove its decorators "
                "and its `yield from`"
            )
        return "the function cannot be saved while it runs. Split its work into the iterations of a loop"

    def _load(self, state: State) -> dict[str, Any]:
        # The snapshot has every variable that still existed, and the originals may be as large as a model.
        for name in variables_in(self.namespace):
            del self.namespace[name]
        values = super()._load(state)
        if (changed := watched.get()) is not None:
            data = {n.removeprefix(_NOTEBOOKS): v for n, v in values.items() if n.startswith(_NOTEBOOKS)}
            changed.resume(data, values.get(_CHANGED, []))
        return values

    def _resumed(self, state: State, when: str) -> str:
        return f"the job resumed from its snapshot of {when}"

    def start_again(self, reason: str) -> NoReturn:
        """End this process, and let the next attempt call the function again."""
        if self._stream.end["n_values"]:
            reason += ". The values that it had already yielded are those of the earlier attempt"
        super().start_again(reason)

    def _snapshot(self, state: State | None) -> Snapshot:
        snapshot = super()._snapshot(state)
        snapshot["stream"] = self._stream.end
        return snapshot


def _of_a_job(text: str) -> str:
    """Reword a sentence about a cell."""
    return _THE_CELL.sub(r"\1job", text.replace(f"`{RESULT}`", "the generator"))
