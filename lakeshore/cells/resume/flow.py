"""Run the rewritten code of a cell: keep its iterators, choose its callees, and skip to a saved position."""

from __future__ import annotations

import ast
import builtins
import contextlib
import functools
import itertools
import math
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from types import CodeType, FrameType, FunctionType, MethodType
from typing import Any, Final, NoReturn, Protocol

from lakeshore.analysis import function_copies
from lakeshore.analysis.bytecode import suspends
from lakeshore.analysis.code_objects import is_top_level
from lakeshore.analysis.function_copies import Definition
from lakeshore.analysis.modules import is_own, is_users_definition, is_users_module
from lakeshore.analysis.parsing import try_to_compile
from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.registry import package_of
from lakeshore.cells import scripts
from lakeshore.cells.clients.kinds import CLIENTS
from lakeshore.cells.resume.bodies import Activation, Body, Point, Site, function_behind
from lakeshore.cells.resume.features import CLASSES, SUPPORT, Usage
from lakeshore.cells.resume.loops.base import Loop
from lakeshore.cells.resume.loops.running import RunningLoops
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.places import FLOW, HELD, ISLICE, LOOPS, OPEN, Rewritten
from lakeshore.cells.resume.rewrite import (
    DUE,
    Around,
    can_be_saved,
    rewrite,
    timed_magic,
    with_fast_flags,
)
from lakeshore.cells.resume.started import Started
from lakeshore.cells.scripts import Script

_BUSY_RUNS: Final = 1000
_BUSY_SECONDS: Final = 10.0
"""A statement that runs this often within this time needs no save points, since its loop has enough."""
_TIMED_FILES: Final = ("<timed exec>", "<timed eval>")
_CLASSES: Final = (
    # These change only objects.
    ("contextlib", "closing"),
    ("contextlib", "nullcontext"),
    ("contextlib", "suppress"),
    # `lakeshore.cells.resume.files` opens these again.
    ("io", "IOBase"),
    ("tempfile", "TemporaryDirectory"),
    ("tempfile", "_TemporaryFileWrapper"),
    # These change the settings that are sent with every cell, or the working directory.
    ("contextlib", "chdir"),
    ("warnings", "catch_warnings"),
    # These change what `lakeshore.cells.resume.modes` saves.
    ("contextlib", "redirect_stderr"),
    ("contextlib", "redirect_stdout"),
    ("joblib", "parallel_config"),
)


class Callees(Protocol):
    """Saves and continues the calls of a library's functions that have loops of their own."""

    def callee(self, point: Point, function: Any) -> Any:
        """Return a wrapper of a function that a statement is about to call, or else the same object."""
        ...

    def resumed_callee(self, point: Point) -> Callable[[], Any]:
        """Return a function that continues the call in which the cell was saved."""
        ...


class Entries(Protocol):
    """Saves and continues the user's functions and scripts that a library's function starts."""

    def callee(self, site: Site, function: Any) -> Any:
        """Return a wrapper of a function that may start the user's code, or else the same object."""
        ...

    def resumed_callee(self, site: Site) -> Callable[[], Any]:
        """Return a function that repeats the saved call, and continues the user's code within it."""
        ...


@dataclass(slots=True)
class _Releasing:
    """Frees some slots at the end of a block."""

    held: dict[int, Any]
    keys: tuple[int, ...]

    def __enter__(self) -> None:
        pass

    def __exit__(self, *exc_info: object) -> None:
        for key in self.keys:
            self.held.pop(key, None)


class Flow:
    """The rewritten code of one attempt. That code calls the methods from `save` to `resumed_callee`.

    Parameters
    ----------
    file : str
        The file name of the cell's code.
    on_point : callable
        Called at a save point whose flag is raised.
    on_failure : callable
        Called with the reason if the saved position cannot be reached.
    libraries : Callees, optional
        Asked about the calls of functions that are not rewritten.

    Attributes
    ----------
    held : dict
        The values of the slots, by key.
    is_skipping : bool
        Whether the code is on its way to the saved position.
    consume : callable or None
        If it is set, a generator function that the cell itself calls gets save points too. This runs the
        generator to its end, and returns the value of the call.
    entries : Entries or None
        If it is set, it is asked about all remaining calls.
    """

    def __init__(
        self,
        namespace: dict[str, Any],
        file: str,
        on_point: Callable[[Point], None],
        on_failure: Callable[[str], NoReturn],
        libraries: Callees | None = None,
    ) -> None:
        self.held: dict[int, Any] = {}
        self.is_skipping = False
        self.consume: Callable[[Generator[Any, Any, Any]], Any] | None = None
        self.entries: Entries | None = None
        self.namespace = namespace
        self._file = file
        self._on_point = on_point
        self._on_failure = on_failure
        self._libraries = libraries
        self._keys = itertools.count()
        self._root: Body | None = None
        self._timed: Body | None = None  # the code of the latest `%time`
        self._bodies: dict[int, Body] = {}  # by the `id` of their code
        self._points: dict[int, Point] = {}
        self._sites: dict[int, Site] = {}
        self._gates: dict[int, int] = {}  # by the key of a site
        self._promising = defaultdict[int, set[int]](
            set
        )  # for each gate, the sites that may still be entered
        self._open: set[int] = set()
        self._runs: Counter[int] = Counter()
        self._counted_at: dict[int, float] = {}
        self._activations: list[Activation] = []
        self._restored: set[int] = set()
        self._loops = RunningLoops(self.held, self._save_in_loop)

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Define the names that rewritten code uses."""
        names = {FLOW: self, HELD: self.held, OPEN: self._open, ISLICE: itertools.islice, LOOPS: self._loops}
        vars(builtins).update(names, **dict.fromkeys(DUE, False))
        try:
            yield
        finally:
            for name in (*names, *DUE, *self._loops.flags):
                vars(builtins).pop(name, None)
            self.held.clear()

    @staticmethod
    def enable(depth: int, is_due: bool) -> None:
        """Raise or lower the flag of the save points within `depth` loops."""
        vars(builtins)[DUE[depth]] = is_due

    def resume(self, activations: list[Activation]) -> None:
        """Make the cell skip to a position. The cell's own activation is the first."""
        self._activations = activations
        self.is_skipping = True

    def n_kept_items(self) -> int:
        """Return how many items the statement at which the cell resumes has finished."""
        return next(
            (each.n_done for each in self._activations[-1].held.values() if isinstance(each, Loop)), 0
        )

    def tick(self) -> None:
        """Learn that some time has passed. Any thread may call this."""
        self._loops.tick()

    def transform(self, tree: ast.Module) -> ast.Module:
        """Return the tree to run. The shell calls this for the cell, and for the code within its magics."""
        if self._root is None:
            body = self._root = Body(Rewritten())
        else:
            point = self.running_point(sys._getframe())
            if point is None or point.body is not self._root or point.place.depth:
                return tree
            if timed_magic(point.place.statement) is None:
                return tree
            body = self._timed = Body(Rewritten(), Site(point))
        activation = self._activations.pop(0) if self.is_skipping else None
        rewritten = rewrite(tree.body, 0, self._keys, activation.target if activation else None)
        new = ast.Module(list(map(with_fast_flags, rewritten.statements)), [])
        if try_to_compile(new) is not None:  # the added blocks may exceed the limit on nesting
            body.rewritten = rewritten
            tree = new
        self._register(body, activation)
        return tree

    def _register(self, body: Body, activation: Activation | None) -> None:
        rewritten = body.rewritten
        self._points.update((key, Point(body, place)) for key, place in rewritten.points.items())
        for key, call in rewritten.sites.items():
            self._sites[key] = Site(Point(body, call.place), call.node)
            self._gates[key] = call.gate
            self._promising[call.gate].add(key)
        self._loops.add_flags(rewritten.flags)
        self._open.update(rewritten.gates)
        if body.code is not None:
            self._bodies[id(body.code)] = body
        if activation is None:
            return
        if rewritten.resumes_at is None:
            self._on_failure("the statement at which it was saved could not be found")
        for slot in rewritten.resumes_at.slots:
            value = activation.held.pop(slot.name)
            if slot.kind == "iterator":
                value = itertools.islice(Started(value), None)
            self.held[slot.key] = value
        for slot in rewritten.resumes_at.progress:
            if slot.name in activation.held:
                self.held[slot.key] = activation.held.pop(slot.name)
                self._restored.add(slot.key)

    def _save_in_loop(self, key: int) -> bool:
        """Report a save point between two items of a statement, and return True, if its flag is raised."""
        body, place = self._points[key]
        if not vars(builtins).get(DUE[place.depth + 1]):
            return False
        self._on_point(Point(body, place._replace(depth=place.depth + 1)))
        return True

    def save(self, key: int) -> None:
        """Report that the code has reached a save point."""
        self._on_point(self._points[key])

    def arrive(self) -> None:
        """Stop skipping."""
        self.is_skipping = False

    def lacks(self, key: int) -> bool:
        """Return whether a slot must be filled, which is the case unless it has just been restored."""
        is_restored = key in self._restored
        self._restored.discard(key)
        return not is_restored

    def hold(self, key: int, value: Any) -> Any:
        """Put a value into a slot, and return it."""
        self.held[key] = value
        return value

    def releasing(self, *keys: int) -> _Releasing:
        """Return a context that frees these slots."""
        self._note_run(keys[0])
        return _Releasing(self.held, keys)

    def _note_run(self, key: int) -> None:
        """Close the gate of a statement that runs so often that its rewritten form would slow the cell."""
        self._runs[key] += 1
        if self._runs[key] % _BUSY_RUNS != 1:
            return
        now = time.monotonic()
        if now < self._counted_at.get(key, -math.inf) + _BUSY_SECONDS:
            self._open.discard(key)
        self._counted_at[key] = now

    @staticmethod
    def with_current(items: Iterator[Any]) -> Iterator[Any]:
        """Return the remaining items of a loop, preceded by one for the iteration that was running."""
        return itertools.chain((None,), items)

    def reopened(self, manager: Any) -> Any:
        """Return the manager with which to enter a ``with`` block that was running."""
        return Continued(manager)

    def callee(self, key: int, function: Any) -> Any:
        """Return a form of a callable in which the cell can be saved, or else the same object."""
        gate = self._gates[key]
        promising = self._promising[gate]
        chosen = self._chosen(key, function) if key in promising else function
        if chosen is function:
            promising.discard(key)
        if promising:
            self._note_run(gate)
        else:
            self._open.discard(gate)
        return chosen

    def _chosen(self, key: int, function: Any) -> Any:
        site = self._sites[key]
        if type(function) is functools.partial:
            inner = self._chosen(key, function.func)
            is_same = inner is function.func
            return function if is_same else functools.partial(inner, *function.args, **function.keywords)
        chosen = self.copy_of(site, function)
        if chosen is None:
            chosen = self._libraries.callee(site.point, function) if self._libraries else function
        if chosen is function:
            chosen = self._loops.callee(key, function)
        if chosen is function and self.entries and not _is_profiled():
            chosen = self.entries.callee(site, function)
        return chosen

    def copy_of(self, site: Site, function: Any, *, may_yield: bool = True) -> Callable[..., Any] | None:
        """Return a copy of a user's function, method or callable object that has save points, or None."""
        method = function_behind(function)
        plain = method.__func__ if type(method) is MethodType else method
        if type(plain) is not FunctionType or _is_profiled():
            return None
        body = self._body_for(site, plain) if may_yield or not suspends(plain.__code__) else None
        if body is None:
            return None
        assert body.code is not None
        copy = function_copies.function_of(body.code, plain.__globals__, function_copies.cells_of(plain))
        copy.__defaults__ = plain.__defaults__
        copy.__kwdefaults__ = plain.__kwdefaults__
        return self._consuming(body, copy if plain is method else MethodType(copy, method.__self__))

    def _consuming(self, body: Body, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that runs a body to its end, even if that is a generator."""
        consume = self.consume
        assert body.code is not None
        if consume is None or not suspends(body.code):
            return function
        return lambda *args, **kwargs: consume(function(*args, **kwargs))

    def resumed_callee(self, key: int) -> Callable[[], Any]:
        """Return a function that continues the call which a statement was making."""
        if key in self.held:
            return functools.partial(self._loops.run, key)
        site = self._sites[key]
        if site.entry_key in self.held:
            assert self.entries is not None
            return self.entries.resumed_callee(site)
        if not self._activations:
            assert self._libraries is not None
            self.arrive()
            return self._libraries.resumed_callee(site.point)
        return self.continued(site)

    @property
    def next_activations(self) -> list[Activation]:
        """The saved functions and scripts that the code has yet to enter while it is skipping."""
        return self._activations

    def continued(self, site: Site) -> Callable[[], Any]:
        """Return a function that continues the next saved function, for the statement that has called it."""
        activation = self._activations.pop(0)
        assert activation.definition is not None
        definition = function_copies.for_resuming(
            activation.definition, activation.variables, activation.cells
        )
        try:
            body = self._compile(site, definition, activation)
        except SyntaxError as error:
            self._on_failure(f"`{definition.code.co_name}` could not be continued ({error.msg})")
        assert body.code is not None
        copy = function_copies.function_of(body.code, activation.names, activation.cells)
        self.held[body.cells_key] = list(activation.variables.values())  # unlike arguments, it frees them
        arguments = (activation.variables[each.arg] for each in definition.node.args.args)
        return functools.partial(self._consuming(body, copy), *arguments)

    def code_of(self, site: Site, script: Script, around: Around) -> CodeType | None:
        """Return the code of a script with save points, or None. While skipping, it continues the script."""
        activation = self._activations.pop(0) if self.is_skipping else None
        header, statements = script.statements
        target = activation.target if activation else None
        rewritten = rewrite(statements, site.point.place.depth, self._keys, target, around)
        try:
            code = script.compiled([*header, *map(with_fast_flags, rewritten.statements)])
        except SyntaxError:  # the added blocks exceed the limit on nesting
            return None
        self._register(Body(rewritten, site, code=code, script=script), activation)
        return code

    def _body_for(self, site: Site, function: FunctionType) -> Body | None:
        code = function.__code__
        if code not in site.bodies:
            site.bodies[code] = None
            if self.is_users(function.__globals__) and not _is_recursive(site, code):
                may_yield = self.consume is not None and site.point.body is self._root
                definition = function_copies.definition_of(code, function.__globals__, may_yield=may_yield)
                if definition is not None and can_be_saved(definition.node.body, site.point.place.depth):
                    with contextlib.suppress(SyntaxError):
                        site.bodies[code] = self._compile(site, definition, None)
        return site.bodies[code]

    def _compile(self, site: Site, definition: Definition, activation: Activation | None) -> Body:
        depth = site.point.place.depth
        rewritten = rewrite(
            definition.node.body, depth, self._keys, activation.target if activation else None
        )
        body = Body(rewritten, site, definition.code, cells_key=next(self._keys))
        restored = () if activation is None else (activation.variables, activation.cells)
        slot = f"{HELD}[{body.cells_key}]"
        releasing = f"{FLOW}.releasing({body.cells_key})"
        body.code = function_copies.compile_copy(definition, rewritten.statements, slot, releasing, *restored)
        self._register(body, activation)
        return body

    def is_users(self, names: dict[str, Any]) -> bool:
        """Return whether these are the globals of the notebook, of a running script, or of an own module."""
        if names is self.namespace or scripts.with_names(names) is not None:
            return True
        name = names.get("__name__")
        module = sys.modules.get(name) if type(name) is str else None
        return is_own(module) and vars(module) is names

    def frames(self, innermost: FrameType | None) -> dict[Body, FrameType]:
        """Return the frames of the bodies that are running, the innermost first."""
        found = {}
        frame = innermost
        while frame is not None:
            body = self._body_of(frame.f_code)
            if body is not None:
                found[body] = frame  # an outer one replaces that of a nested `%time`
            frame = frame.f_back
        return found

    def _body_of(self, code: CodeType) -> Body | None:
        if id(code) in self._bodies or not is_top_level(code):
            return self._bodies.get(id(code))
        if code.co_filename in _TIMED_FILES:
            return self._timed
        return self._root if code.co_filename == self._file else None

    def running_point(self, innermost: FrameType | None) -> Point | None:
        """Return the innermost statement of rewritten code that is running, or None if that is ambiguous."""
        for body, frame in itertools.islice(self.frames(innermost).items(), 1):
            line = frame.f_lineno
            around = [place for place in body.rewritten.places if line in _lines_of(place.statement)]
            if (
                around
                and [place.statement.lineno for place in around].count(around[-1].statement.lineno) == 1
            ):
                return Point(body, around[-1])
        return None


def _lines_of(statement: ast.stmt) -> range:
    return range(statement.lineno, (statement.end_lineno or statement.lineno) + 1)


def _is_profiled() -> bool:
    """Return whether a profiler is running. Of a function and its copies, `cProfile` reports only one."""
    monitoring = getattr(sys, "monitoring", None)  # since Python 3.12
    return sys.getprofile() is not None or bool(monitoring and monitoring.get_tool(monitoring.PROFILER_ID))


def _is_recursive(site: Site | None, code: CodeType) -> bool:
    while site is not None:
        if site.point.body.original == code:
            return True
        site = site.point.body.caller
    return False


# Decide whether a ``with`` block that is running can be continued in another process. The block's manager is
# pickled with the variables. Its ``__enter__`` has run before the snapshot, like any earlier statement, so it
# is not called again. That is only right if the snapshot has all that it has changed.


def check(manager: Any, where: str) -> None:
    """Raise `Obstacle` unless a block with this manager can be continued."""
    if type(manager) is contextlib.ExitStack:
        for _, callback in vars(manager)["_exit_callbacks"]:
            if type(callback) is MethodType:
                check(callback.__self__, where)
        return
    name = type(manager).__name__
    if libraries.is_instance(manager, "contextlib", "_GeneratorContextManager"):
        # The blocks within the generator are checked when it is pickled.
        name = manager.gen.__qualname__
        is_known = _is_known_function(manager.gen)
    else:
        is_known = _is_known_class(manager)
    if not is_known:
        raise Obstacle(
            f"the `with` block at {where} has a `{name}`, which cannot be continued in another process. "
            "Move the block into the loop"
        )


def _is_known_function(generator: Any) -> bool:
    module = generator.gi_frame.f_globals.get("__name__", "")
    known = SUPPORT.for_module(package_of(module))
    return is_users_module(module) or any(generator.__qualname__ in each.managers for each in known)


def _is_known_class(manager: Any) -> bool:
    if libraries.is_instance(manager, "warnings", "catch_warnings") and manager._record:
        return False  # its list would no longer receive the warnings
    is_listed = any(libraries.is_instance(manager, *kind) for kind in _CLASSES)
    if is_listed or CLASSES.for_class(type(manager)) is Usage.MANAGER:
        return True
    if CLIENTS.for_class(type(manager)) is not None:
        return True
    # A user's subclass of a library's manager still changes what that manager does.
    owners = (owner for owner in type(manager).__mro__ if vars(owner).keys() & {"__exit__", "__aexit__"})
    return all(owner is contextlib.AbstractContextManager or is_users_definition(owner) for owner in owners)


class Continued:
    """The manager of a block that a resuming cell enters on its way to the saved position."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager

    def __enter__(self) -> None:
        pass

    def __exit__(self, *exc_info: Any) -> Any:
        return self._manager.__exit__(*exc_info)

    async def __aenter__(self) -> None:
        pass

    async def __aexit__(self, *exc_info: Any) -> Any:
        return await self._manager.__aexit__(*exc_info)
