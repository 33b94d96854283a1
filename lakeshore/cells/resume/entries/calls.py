"""`Entries`: choose the calls in which a library may start the user's code, and make them again."""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable, Iterator
from types import CodeType, FrameType, FunctionType, MethodType
from typing import Any, NoReturn

from lakeshore.base.patching import replaced
from lakeshore.base.text import first_line
from lakeshore.cells import scripts
from lakeshore.cells.ending import variables_in
from lakeshore.cells.pickling.changes import fast_digest
from lakeshore.cells.resume.bodies import Site
from lakeshore.cells.resume.entries import first_call, runners
from lakeshore.cells.resume.entries.contents import Contents
from lakeshore.cells.resume.entries.first_call import Attempt, Budget, FirstCall, Session
from lakeshore.cells.resume.entries.passage import Kept, Passage
from lakeshore.cells.resume.entries.process_state import ProcessState
from lakeshore.cells.resume.entries.records import Entry, LibraryCall
from lakeshore.cells.resume.flow import Flow
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.cells.resume.process import own_modules
from lakeshore.cells.resume.process.user_code import Code, UserCode
from lakeshore.errors import ClaimLost
from lakeshore.tracking import accesses


class Entries:
    """The `flow.Entries` of one attempt."""

    def __init__(self, flow: Flow, session: Session) -> None:
        self._attempt = Attempt(flow, session)
        self._budgets: dict[Site, Budget] = {}

    def callee(self, site: Site, function: Any) -> Any:
        """Return a wrapper of a function that may start the user's code, or else the same object."""
        budget = self._budgets.get(site)
        if budget is not None and (budget.is_refused or not budget.has_time):
            return function
        if runners.is_run_magic(site.node):
            return functools.partial(self._call, site, runners.RunMagic())
        with contextlib.suppress(Exception):  # a library's object may raise anything
            if runners.is_runpy(function) or self._may_start_function(site, function):
                return functools.partial(self._call, site, function)
        return function

    def _may_start_function(self, site: Site, function: Any) -> bool:
        if first_call.is_launcher(function):  # without arguments, it may examine the frame of its caller
            return site.node is not None and bool(site.node.args)
        functions = first_call.wrapping_of(function, (), self._attempt.flow.is_users).functions
        called = function.__func__ if type(function) is MethodType else function
        return bool(functions) and functions[0] is not called  # `flow` has found no save points in that one

    def _call(self, site: Site, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        budget = self._budgets.setdefault(site, Budget())
        budget.n_calls += 1
        return FirstCall(self._attempt, site, LibraryCall(function, args, kwargs), budget).run()

    @staticmethod
    def recording(index: int) -> contextlib.AbstractContextManager[None]:
        """Return the context of a statement of the running script, for the code that records its set-up."""
        return first_call.recording(index)

    def resumed_callee(self, site: Site) -> Callable[[], Any]:
        """Return a function that repeats the saved call, and continues the user's code within it."""
        entry: Entry = self._attempt.flow.held.pop(site.entry_key)
        return RepeatedCall(self._attempt, site, self._budgets.setdefault(site, Budget()), entry).run


class RepeatedCall(FirstCall):
    """The call in which a snapshot was taken. It acts like a first call once it has arrived there."""

    def __init__(self, attempt: Attempt, site: Site, budget: Budget, saved: Entry) -> None:
        super().__init__(attempt, site, saved.call, budget)
        self._saved = saved
        self._started_at = saved.started_at
        self._has_arrived = False
        self._given: list[Kept] = []
        self._activation = self._flow.next_activations[0]
        definition = self._activation.definition
        script = self._activation.script
        self._name = f"`{definition.code.co_name if definition else script and script.label}`"

    def run(self) -> Any:
        """Make the call again, and return its result."""
        __tracebackhide__ = True
        with self._lasting() as stack:
            try:
                with accesses.unobserved():
                    self._rewind()
                    self._prepare(stack, is_repeated=True)
                self._until_entry.enter_context(_without_output())
                result = self._call.function(*self._call.args, **self._call.kwargs)
            except (Exception, SystemExit) as error:
                if self._has_arrived or isinstance(error, ClaimLost):
                    raise
                self._give_up(first_line(f"raised {type(error).__name__}: {error}", 200))
            if not self._has_arrived:
                self._give_up("did not start it")
            return result

    def _give_up(self, why: str) -> NoReturn:
        self._until_entry.close()
        self._attempt.session.start_again(f"the code that starts {self._name} ran again, and {why}")

    def _rewind(self) -> None:
        """Remember the state of the snapshot, and return to that from before the call."""
        self._restored = ProcessState.read()
        if self._saved.arguments is not None:
            self._restored = self._restored._replace(arguments=self._saved.arguments)
        self._digests = self._variable_digests()
        objects = [*Passage(self._wrapping.layers, self._call.arguments).kept, *self._saved.changed]
        self._kept = [Kept(each.obj, Contents.of(each.obj)) for each in objects]
        for obj, contents in self._saved.changed:
            contents.put_into(obj)
        self._saved.before.write()

    def _variable_digests(self) -> list[bytes | None]:
        """Return digests of all that the library, or the user's code that it calls on its way, may change."""
        if not self._is_checked:
            return []
        namespaces = [variables_in(self._flow.namespace), *(script.variables() for script in scripts.running)]
        namespaces += [activation.variables for activation in self._flow.next_activations]
        values = [value for names in namespaces for value in names.values()]
        code = UserCode([Code(each.__code__, each.__globals__) for each in self._wrapping.functions])
        values += [datum.value for datum in own_modules.data(code)]
        return [fast_digest(value, self._flow.namespace) for value in (*values, *self._call.arguments)]

    def enter(
        self, function: FunctionType, frame: FrameType, arguments: list[Any]
    ) -> Callable[..., Any] | None:
        """Return the continuation of the saved function. The functions before it run as they are."""
        if self._has_arrived:
            return super().enter(function, frame, arguments)
        definition = self._activation.definition
        if definition is None or function.__code__ != definition.code:
            return None
        self._return_to_snapshot(frame, arguments)
        continued = self._flow.continued(self._site)
        return lambda *args, **kwargs: continued()

    def _return_to_snapshot(self, frame: FrameType, arguments: list[Any]) -> None:
        """Check that the call has taken the same way as in the first attempt, and undo what it has done."""
        self._until_entry.close()
        try:
            with accesses.unobserved():
                arrival = self._examine(frame, arguments)
                if arrival.digest != self._saved.digest:
                    raise CannotResume("it computed other values")
                for obj, contents in self._kept:
                    contents.put_into(obj)
                self._restored.unlike(ProcessState.read()).write()
                if self._variable_digests() != self._digests:
                    raise CannotResume("it changed a variable")
        except (Obstacle, CannotResume) as error:
            self._give_up(str(error).removeprefix("it "))
        self._has_arrived = True
        self._kept = []
        self._given = [Kept(each, Contents.of(each)) for each in arrival.given]
        self._fill(self._saved, arrival)

    def leave(self) -> None:
        """Let the library find the function's changes in the objects that it has made for the function."""
        for (new, contents), restored in zip(self._given, self._saved.given, strict=False):
            if contents.is_in(new):
                Contents.of(restored).put_into(new)
        self._given = []
        super().leave()

    def _run_script(self, code: CodeType, names: dict[str, Any], frame: FrameType) -> None:
        __tracebackhide__ = True
        script = self._activation.script
        assert script is not None
        self._return_to_snapshot(frame, [])
        saving = self._code_of(script)
        assert saving is not None
        with runners.in_place_of(script, names):
            self._execute(script, saving)


@contextlib.contextmanager
def _without_output() -> Iterator[None]:
    """Drop what the block prints, which the first attempt has printed. A library may keep the streams."""
    with contextlib.ExitStack() as stack:
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(TypeError):  # it is written in C
                stack.enter_context(replaced(stream, write=len))
        yield
