"""`FirstCall`: make a library's call, and give the user's code within it save points."""

from __future__ import annotations

import ast
import builtins
import contextlib
import functools
import inspect
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from itertools import takewhile
from pathlib import Path
from types import CellType, CodeType, FrameType, FunctionType, MethodType
from typing import Any, Final, NamedTuple, NoReturn, Protocol

from lakeshore.analysis import function_copies
from lakeshore.analysis.modules import is_users_module
from lakeshore.analysis.parts import CACHED_FUNCTION, attributes_of_class, container_base, instance_dict
from lakeshore.analysis.prologues import with_prologue
from lakeshore.analysis.scopes import DEFINITIONS
from lakeshore.analysis.tree_copies import copy_of
from lakeshore.base.integrations.registry import package_of
from lakeshore.cells import scripts
from lakeshore.cells.resume.bodies import Site, function_behind
from lakeshore.cells.resume.entries import contents, runners
from lakeshore.cells.resume.entries.features import WRAPPERS, Wrappers
from lakeshore.cells.resume.entries.passage import Arrival, LibraryState, Passage
from lakeshore.cells.resume.entries.process_state import ProcessState
from lakeshore.cells.resume.entries.records import Entry, LibraryCall
from lakeshore.cells.resume.flow import Flow
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.places import FLOW, method_call, named
from lakeshore.cells.resume.process.user_code import home_of
from lakeshore.cells.scripts import Script
from lakeshore.cells.set_up import recorder
from lakeshore.cells.set_up.statements import registrations_of
from lakeshore.tracking import accesses
from lakeshore.worker.os_process import process_token

_UNCHECKED: Final = Arrival(b"", [], [], LibraryState(()))
_FREE_SECONDS: Final = 0.05
_SHARE: Final = 0.005
"""The checks for the calls of one statement may take this long, and beyond that, this part of the time."""
_NAME: Final = "__lakeshore_prologues__"
_PROLOGUE: Final = f"""
try: {_NAME}
except: pass
else:
    if {_NAME}.enter({{arguments}}):
        try: return {_NAME}.chosen()({{arguments}})
        except: {_NAME}.hide_frame(); raise
        finally: {_NAME}.leave()
"""
"""A kernel may be saved while a library runs a program, so this must also work in another process."""
_READ: Final = "object.__getattr__"
"""https://docs.python.org/3/library/audit_events.html"""
_MOST_LAYERS: Final = 500
_MOST_ITEMS: Final = 200
_ORDINARY: Final = Wrappers()


class Session(Protocol):
    """The part of `lakeshore.cells.resume.session.Session` that entries need."""

    def name_obstacle_at(self, depth: int, obstacle: str) -> None:
        """Say why a call within `depth` loops cannot be saved."""
        ...

    def start_again(self, reason: str) -> NoReturn:
        """End this process, and let the next attempt start at the first line."""
        ...


@dataclass(frozen=True, slots=True)
class Attempt:
    """The attempt that makes the calls. It must be created in the cell's thread."""

    flow: Flow
    session: Session
    thread: int = field(default_factory=threading.get_ident)
    process: object = field(default_factory=process_token)

    def is_here(self) -> bool:
        """Return whether this is the cell's own thread and process."""
        return threading.get_ident() == self.thread and process_token() == self.process


class FirstCall:
    """One call of a library. While the user's code runs within it, it is in the slot of its statement."""

    def __init__(self, attempt: Attempt, site: Site, call: LibraryCall, budget: Budget) -> None:
        self._attempt = attempt
        self._flow = attempt.flow
        self._site = site
        self._call = call
        self._budget = budget
        self._started_at = time.time()
        self._wrapping = wrapping_of(call.function, call.arguments, self._flow.is_users)
        self._is_checked = not call.runs_script and self._wrapping.repeatable is None
        self._until_entry = contextlib.ExitStack()
        self._while_needed = contextlib.ExitStack()
        self._entry: Entry | None = None
        self._arrival = _UNCHECKED
        self._name = ""

    def run(self) -> Any:
        """Make the call, and return its result."""
        __tracebackhide__ = True
        with self._lasting() as stack:
            try:
                with self._budget.spending():
                    self._prepare(stack, is_repeated=False)
            except Exception:  # noqa: BLE001 - the call itself must still work
                stack.close()
                self._budget.is_refused = True
            return self._call.function(*self._call.args, **self._call.kwargs)

    @contextlib.contextmanager
    def _lasting(self) -> Iterator[contextlib.ExitStack]:
        """Provide a stack for the whole call. This object is in a cycle, so it then drops the arguments."""
        try:
            with self._while_needed, self._until_entry, contextlib.ExitStack() as stack:
                yield stack
        finally:
            vars(self).clear()

    def _prepare(self, stack: contextlib.ExitStack, *, is_repeated: bool) -> None:
        """Start to observe the call. `stack` lasts until its end."""
        is_here = self._attempt.is_here
        self._before = ProcessState.read()
        self._passage = Passage(self._wrapping.layers, self._call.arguments)
        if self._is_checked:
            self._while_needed.enter_context(self._passage.watching(is_here))
        if self._wrapping.repeatable is not None:
            self._until_entry.enter_context(self._wrapping.repeatable(self._started_at, is_repeated))
        if self._call.runs_script:
            stack.enter_context(runners.intercepted(self._run_script, is_here))
            return
        self._prologues = Prologues(self._wrapping.functions, self, is_here)
        stack.callback(self._prologues.remove)
        self._prologues.install()

    def enter(
        self, function: FunctionType, frame: FrameType, arguments: list[Any]
    ) -> Callable[..., Any] | None:
        """Return a copy of a function that the library starts, or None if it cannot be saved there."""
        self._until_entry.close()
        copy = self._flow.copy_of(self._site, function, may_yield=False)
        self._name = f"`{function.__name__}`"
        if copy is None:
            self._budget.is_refused |= len(self._wrapping.functions) == 1
            return None
        return copy if self._arrive(frame, arguments) else None

    def _arrive(self, frame: FrameType, arguments: list[Any]) -> bool:
        """Fill the statement's slot and return True, unless the way to this frame cannot be repeated."""
        try:
            with self._budget.spending():
                arrival = self._examine(frame, arguments)
                before = self._before.unlike(ProcessState.read())
                before.check_storable()
        except Exception as error:  # noqa: BLE001 - the library's objects may raise anything
            why = str(error) if isinstance(error, Obstacle) else f"examining it raised {type(error).__name__}"
            self._budget.is_refused = True
            self._attempt.session.name_obstacle_at(self._site.point.place.depth, self._refusal(why))
            return False
        changed = self._passage.changed()
        self._fill(
            Entry(self._call, self._started_at, before, changed, arrival.digest, arrival.given), arrival
        )
        return True

    def _examine(self, frame: FrameType, arguments: list[Any]) -> Arrival:
        if not self._is_checked:
            return _UNCHECKED
        outer = (each for each, _ in traceback.walk_stack(frame.f_back))
        frames = list(takewhile(lambda each: not runners.is_ours(each), outer))
        arrival = self._passage.arrive(frames, arguments)
        if not self._prologues.has_functions:
            self._while_needed.close()
        return arrival

    def _fill(self, entry: Entry, arrival: Arrival) -> None:
        self._entry = entry
        self._arrival = arrival
        self._flow.held[self._site.entry_key] = self

    def _refusal(self, why: str) -> str:
        return (
            f"{self._name} cannot be saved while it runs, because its decorator or launcher cannot safely "
            f"run twice: {why}. Call the undecorated function directly, or use `run.checkpoint`"
        )

    def saved(self) -> Entry:
        """Return what a snapshot needs, or raise `Obstacle`. `lakeshore.cells.resume.position` calls this."""
        assert self._entry is not None
        is_collecting = not all(each.contents.is_in(each.obj) for each in self._arrival.private)
        # An inner call may have changed the same library, and is repeated too.
        *_, innermost = (each for each in self._flow.held.values() if issubclass(type(each), FirstCall))
        if is_collecting or (innermost is self and self._arrival.library.has_changed()):
            raise Obstacle(self._refusal("it collects something while the function runs"))
        before = self._entry.before
        if self._before.folder != Path.cwd():
            before = before._replace(folder=self._before.folder)
        if self._before.arguments == sys.argv:
            return replace(self._entry, before=before, arguments=None)
        before = before._replace(arguments=self._before.arguments)
        return replace(self._entry, before=before, arguments=list(sys.argv))

    def leave(self) -> None:
        """Learn that the user's code has ended."""
        self._flow.held.pop(self._site.entry_key, None)
        self._entry = None
        self._arrival = _UNCHECKED

    def _run_script(self, code: CodeType, names: dict[str, Any], frame: FrameType) -> None:
        __tracebackhide__ = True
        with accesses.unobserved():
            script = Script.of(code, names, self._flow.namespace)
        saving = None if script is None else self._code_of(script)
        self._name = f"`{Path(code.co_filename).name}`"
        if script is None or saving is None or not self._arrive(frame, []):
            exec(code, names)  # noqa: S102 - the user's script
            return
        self._execute(script, saving)

    def _code_of(self, script: Script) -> CodeType | None:
        return self._flow.code_of(self._site, script, contexts_for(script))

    def _execute(self, script: Script, code: CodeType) -> None:
        __tracebackhide__ = True
        try:
            with script.active():
                exec(code, script.names)  # noqa: S102 - the user's script
        finally:
            self.leave()


@dataclass(slots=True)
class Budget:
    """The processor time that the checks for one statement have taken. The first ones also import modules."""

    since: float = field(default_factory=time.monotonic)
    spent: float = 0.0
    n_calls: int = 0
    is_refused: bool = False

    @property
    def has_time(self) -> bool:
        """Whether the next call may be checked."""
        return self.spent <= _FREE_SECONDS + _SHARE * (time.monotonic() - self.since)

    @contextlib.contextmanager
    def spending(self) -> Iterator[None]:
        """Count the time of the block, and hide its accesses to files."""
        began = time.thread_time()
        try:
            with accesses.unobserved():
                yield
        finally:
            self.spent += time.thread_time() - began if self.n_calls > 1 else 0.0


def contexts_for(script: Script) -> dict[ast.stmt, ast.expr]:
    """Return the `rewrite.Around` of a script. Its contexts come from `Entries.recording`."""
    entries = ast.Attribute(named(FLOW), "entries", ast.Load())
    return {each: method_call(entries, "recording", index) for index, each in enumerate(_candidates(script))}


def recording(index: int) -> AbstractContextManager[None]:
    """Return the context for one of those statements in the innermost script."""
    script = scripts.running[-1]
    statement = _candidates(script)[index]
    if isinstance(statement, DEFINITIONS):
        return recorder.recording_statement(statement, script.names)
    lambdas = _Lambdas(script)
    statement = lambdas.visit(copy_of(statement))
    return recorder.recording_statement(statement, script.names | lambdas.functions)


class _Lambdas(ast.NodeTransformer):
    """Replaces the lambdas in a call by variables. A repeated call would give them copies of the globals."""

    def __init__(self, script: Script) -> None:
        self.functions: dict[str, object] = {}
        self._script = script

    def visit(self, node: ast.AST) -> Any:
        if isinstance(node, (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)):
            return node
        if not isinstance(node, ast.Lambda):
            return self.generic_visit(node)
        if node.args.defaults or any(node.args.kw_defaults):  # they must not be evaluated twice
            return node
        name = f"lambda_{len(self.functions)}_of_script"
        code = compile(ast.Expression(node), self._script.file, "eval", dont_inherit=True)
        self.functions[name] = eval(code, self._script.names)  # noqa: S307 - it only defines the function
        return ast.copy_location(named(name), node)


def _candidates(script: Script) -> list[ast.stmt]:
    _, statements = script.statements
    return list(_run_once(statements))


def _run_once(statements: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the bare calls and the registered definitions that are outside loops and functions."""
    for statement in statements:
        if isinstance(statement, (ast.If, ast.Try)):
            yield from _run_once([*statement.body, *statement.orelse])
        elif _is_candidate(statement):
            yield statement


def _is_candidate(statement: ast.stmt) -> bool:
    if isinstance(statement, DEFINITIONS):
        return any(registrations_of(statement))
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call)


# Take over the first call of some functions, wherever a library keeps them. Until that call, each function
# has other code, which starts with `_PROLOGUE` and goes on with the original statements. The function object
# stays the same, and so do its signature and its place in the source.


class Listener(Protocol):
    """Decides what runs in place of a function."""

    def enter(
        self, function: FunctionType, frame: FrameType, arguments: list[Any]
    ) -> Callable[..., Any] | None:
        """Return what to call with the function's arguments, or None to let the function itself run."""
        ...

    def leave(self) -> None:
        """Learn that the result of `enter` has ended."""
        ...


class Prologues:
    """The functions that one call of a library may start. Only the calls of the creating thread count."""

    def __init__(
        self, functions: Iterable[FunctionType], listener: Listener, is_here: Callable[[], bool]
    ) -> None:
        self._listener = listener
        self._is_here = is_here
        self._originals = {function: function.__code__ for function in functions}
        self._replaced: dict[int, FunctionType] = {}  # by the `id` of their new code
        self._watching = contextlib.ExitStack()
        self.chosen: Callable[..., Any] | None = None

    @property
    def has_functions(self) -> bool:
        """Whether some of the functions have not been called yet."""
        return bool(self._originals)

    def install(self) -> None:
        """Give the functions that have not been called their prologues."""
        vars(builtins)[_NAME] = _DISPATCHER
        for function, original in self._originals.items():
            definition = function_copies.definition_of(original, function.__globals__)
            code = definition and with_prologue(definition, _PROLOGUE, original.co_filename)
            if code is not None:
                function.__code__ = own = code.replace()  # several closures may have the same code
                self._replaced[id(own)] = function
                _DISPATCHER.owners[id(own)] = self
        if self._replaced:
            self._watching.enter_context(accesses.watching_events(self._on_read, (_READ,)))

    def remove(self) -> None:
        """Give all functions their own code again."""
        self._watching.close()
        for key, function in self._replaced.items():
            del _DISPATCHER.owners[key]
            if id(function.__code__) == key:  # otherwise a reload has replaced it
                function.__code__ = self._originals[function]
        self._replaced = {}

    def _on_read(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Step aside before a library compiles, hashes or pickles a function. `inspect` only describes it."""
        obj, name = arguments
        if name == "__code__" and obj in self._originals and sys._getframe(2).f_globals is not vars(inspect):
            self.remove()

    def enter(self, frame: FrameType, arguments: list[Any]) -> bool:
        """Ask the listener about a call that has started, and keep its answer as `chosen`."""
        function = self._replaced.get(id(frame.f_code))  # another thread may just have read its code
        if function is None or not self._is_here():
            return False
        self.remove()  # a snapshot must not have a prologue
        del self._originals[function]
        self.chosen = self._listener.enter(function, frame, arguments)
        if self.chosen is None:
            self.install()
        return self.chosen is not None

    def leave(self) -> None:
        """Wait for the other functions, as a group of commands calls its own function and then another."""
        self._listener.leave()
        self.install()


class _Dispatcher:
    """What the prologues call."""

    def __init__(self) -> None:
        self.owners: dict[int, Prologues] = {}
        self._entered: list[Prologues] = []

    def enter(self, /, *args: Any, **kwargs: Any) -> bool:
        frame = sys._getframe(1)
        owner = self.owners.get(id(frame.f_code))
        if owner is None or not owner.enter(frame, [*args, *kwargs.values()]):
            return False
        self._entered.append(owner)
        return True

    def chosen(self) -> Any:
        owner = self._entered[-1]
        chosen = owner.chosen
        owner.chosen = None
        return chosen

    def leave(self) -> None:
        self._entered.pop().leave()

    @staticmethod
    def hide_frame() -> None:
        """Remove the caller from the traceback, which would otherwise show the function twice."""
        error = sys.exception()
        if error is not None and error.__traceback__ is not None:
            error.__traceback__ = error.__traceback__.tb_next


_DISPATCHER: Final = _Dispatcher()


class Wrapping(NamedTuple):
    """The user's functions within a callable, and the library's objects around them."""

    functions: list[FunctionType]
    layers: list[Any]

    @property
    def repeatable(self) -> Callable[[float, bool], AbstractContextManager[object]] | None:
        """The `Wrappers.repeatable` of one of the layers, or None."""
        return next(filter(None, (_wrappers_of(layer).repeatable for layer in self.layers)), None)


def _wrappers_of(obj: object) -> Wrappers:
    """Return the facts about a function, or about the nearest base of an object's class that has some."""
    owners = [obj] if type(obj) is FunctionType else type(obj).__mro__[:-1]
    found = (each for owner in owners for each in WRAPPERS.declared([package_of(home_of(owner))]))
    return next(found, _ORDINARY)


def is_launcher(function: object) -> bool:
    """Return whether a function starts one of its arguments."""
    return type(function) is FunctionType and function.__name__ in _wrappers_of(function).launchers


def wrapping_of(callee: Any, arguments: Iterable[Any], is_users: Callable[[Any], bool]) -> Wrapping:
    """Search a callable. `is_users` takes the globals of a function. Only a launcher uses `arguments`."""
    found = Wrapping([], [])
    waiting = [(callee, False)]
    if is_launcher(callee):
        waiting += [(argument, True) for argument in arguments]
    seen: dict[int, object] = {}
    while waiting and len(seen) < _MOST_LAYERS:
        obj, is_deep = waiting.pop(0)
        if id(obj) in seen:
            continue
        seen[id(obj)] = obj
        if type(obj) is FunctionType and is_users(obj.__globals__) and obj.__code__.co_name != "<lambda>":
            found.functions.append(obj)
            continue
        wrappers = _wrappers_of(obj)
        if home_of(obj).startswith(wrappers.compilers):
            continue
        is_deep = is_deep or bool(wrappers.commands and type(obj) is not FunctionType)
        parts = _deep_parts_of(obj) if is_deep else _callables_in(obj)
        if parts and not issubclass(type(obj), type):
            found.layers.append(obj)
        waiting += [(part, is_deep) for part in parts]
    return found


def _callables_in(obj: Any) -> list[Any]:
    """Return what a decorator's result may call. Compiled code may do anything else with a function."""
    kind = type(obj)
    if kind is MethodType:
        name = getattr(obj.__func__, "__name__", None)
        is_call = name == "__call__" or name in _wrappers_of(obj.__self__).commands
        return [obj.__func__, obj.__self__] if is_call else [obj.__func__]
    if kind is functools.partial:
        return [obj.func, *filter(callable, obj.args)]
    if kind is FunctionType:
        return [*(obj.__closure__ or ()), *filter(callable, vars(obj).values())]
    if kind is CellType:
        return list(filter(callable, contents.Contents.of(obj).items))
    if kind is CACHED_FUNCTION or type(function_behind(obj)) is MethodType:
        return [] if is_users_module(home_of(obj)) else list(filter(callable, instance_dict(obj).values()))
    return []


def _deep_parts_of(obj: Any) -> list[Any]:
    """Return the same for an object that may also have commands in containers, or as methods."""
    kind = obj if issubclass(type(obj), type) else type(obj)
    if is_users_module(home_of(kind)):
        methods = (each for base in kind.__mro__ for each in attributes_of_class(base).values())
        return [method for method in methods if type(method) is FunctionType]
    is_container = container_base(type(obj)) is not None and contents.size_of(obj) <= _MOST_ITEMS
    if is_container or (type(obj) is not FunctionType and _wrappers_of(obj).commands):
        parts = contents.Contents.of(obj).parts
        return [part for part in parts if callable(part) or not contents.is_constant(part)]
    return _callables_in(obj)
