"""Watch the top-level statements of a kernel or a job for changes to libraries."""

from __future__ import annotations

import ast
import contextlib
import functools
import math
import os
import sys
import time
from collections.abc import Iterator
from types import CodeType
from typing import Any, Final

from lakeshore.analysis import bytecode, parsing, syntax
from lakeshore.analysis.bytecode import Dotted
from lakeshore.analysis.code_objects import is_top_level
from lakeshore.analysis.editable import is_editable
from lakeshore.analysis.modules import is_users_module, namespace_of
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.scopes import DEFINITIONS
from lakeshore.base.integrations.facts import Trait
from lakeshore.base.integrations.imports import patched
from lakeshore.base.integrations.registry import has_trait, package_of
from lakeshore.base.patching import Patches, RunCode, tolerating
from lakeshore.base.text import some
from lakeshore.cells.clients import lending, standard
from lakeshore.cells.resume.process.addresses import Address, address_of, is_same
from lakeshore.cells.resume.process.user_code import Code, UserCode, home_of, ignoring_errors
from lakeshore.cells.resume.rewrite import timed_magic
from lakeshore.cells.set_up import statements
from lakeshore.cells.set_up.call_inputs import PackageValues
from lakeshore.cells.set_up.record import current
from lakeshore.cells.set_up.statements import Arguments, Part, Probe
from lakeshore.cells.settings.base import RECORDERS, loaded_functions, used_names
from lakeshore.functions.project.module_origins import recorded_origins
from lakeshore.tracking import accesses, wrapped_calls

_ACTION: Final = "record the set-up of libraries"
_LONGEST_SECONDS: Final = 10.0
"""A call that takes longer is work rather than set-up, even if it includes imports."""
_HARMLESS_EVENTS: Final = ("os.putenv", "os.listdir", "os.scandir", *accesses.GLOBS)
_EFFECT: Final = "the effect of"
_UNKNOWN: Final = object()

_recorded: set[int] = set()
_imported: dict[str, Address] = {}
"""The origin of each variable that ``from ... import`` has assigned. A list does not know its module."""
_assignable: set[Address] = set()
"""The attributes that any code seen so far may assign. That code may be deep within a large variable."""
_callable: set[Address] = set()
"""The functions of libraries that such code may call for their effect."""
_needed_packages: set[str] = set()
"""The packages that the functions from other processes use."""
_running: list[_Watch] = []


@contextlib.contextmanager
def recording(shell: Any, *, is_kernel: bool) -> Iterator[None]:
    """Add the statements that a shell runs during the block to the record of this process."""
    if id(shell) in _recorded:  # the extension was loaded in a durable kernel
        yield
        return
    _recorded.add(id(shell))
    is_on = True

    def replace(run_code: RunCode) -> RunCode:
        @functools.wraps(run_code)
        async def recorded(code: CodeType, *args: Any, **kwargs: Any) -> Any:
            with tolerating("open a database again that a job has changed"):
                lending.follow_returned_files()
            watch = None
            with tolerating(_ACTION):
                watch = _watch(code, shell.user_ns) if is_on else None
            if watch is None:
                return await run_code(code, *args, **kwargs)
            _running.append(watch)
            try:
                with watch.watching():
                    has_failed = await run_code(code, *args, **kwargs)
            finally:
                _running.remove(watch)
            with tolerating(_ACTION):
                watch.finish(has_failed=bool(has_failed))
            return has_failed

        return recorded

    current.shell = shell
    current.is_kernel = is_kernel
    patches = Patches()
    patches.add(lambda: shell, "run_code", replace, on_top=True)
    try:
        with patched(RECORDERS, standard.PATCHES):
            yield
    finally:
        is_on = False  # our wrapper stays in use if another extension has wrapped it
        _recorded.discard(id(shell))
        patches.restore()


@contextlib.contextmanager
def recording_statement(statement: ast.stmt, namespace: dict[str, Any]) -> Iterator[None]:
    """Add a statement that the block runs once, but not through the shell, if it may set a library up."""
    watch = None
    with tolerating(_ACTION), accesses.unobserved():
        code = Code(parsing.compile_tree(ast.Module([statement], []), 0), namespace)
        parts = statements.parts_of(
            statement, lambda name: _address_of(Dotted(name, (), is_local=False), code)
        )
        if isinstance(statement, DEFINITIONS) or any(parts):
            watch = _Watch(statement, [code], namespace)
    if watch is None:
        yield
        return
    with watch.watching():
        yield
    with tolerating(_ACTION), accesses.unobserved():
        watch.finish(has_failed=False)


def record_unseen() -> None:
    """Record what code deep within a variable has changed so far. A snapshot does not find that code."""
    for watch in _running:
        watch.record_unseen()


def _watch(code: CodeType, namespace: dict[str, Any]) -> _Watch | None:
    statement = next(iter(syntax.statements_of(code)), None)
    if isinstance(statement, ast.ImportFrom):
        for each in statement.names:
            _imported[each.asname or each.name] = Address(statement.module or "", (each.name,))
    if statement is None or isinstance(statement, (ast.Import, ast.ImportFrom)):
        return None
    if (
        isinstance(statement, ast.Expr)
        and not current.missing
        and ast.Call not in map(type, ast.walk(statement))
    ):
        return None  # it only shows a value
    codes = [code]
    if timed_magic(statement) is not None:
        text = ast.literal_eval(statement.value.args[-1])  # type: ignore[attr-defined]
        codes = parsing.compile_cell(text)
        statement = ast.If(ast.Constant(True), getattr(parsing.parse_cell(text), "body", []), [])
    return _Watch(statement, [Code(each, namespace) for each in codes], namespace)


def _address_of(name: Dotted, code: Code) -> Address | None:
    """Return the address that a dotted name means, if it starts with a part of a library."""
    value = code.variable(name)
    if type(value) in ATOMS:
        return None
    homes = [address_of(name._replace(attributes=()), code), _imported.get(name.variable)]
    if callable(value):
        with ignoring_errors():
            homes.append(Address(value.__module__, (value.__name__,)))
    for home in filter(None, homes):
        with ignoring_errors():
            is_of_package = not is_users_module(home.module) or is_editable(home.module)
            if home.module in sys.modules and is_of_package and home.follow() is value:
                return home.then(*name.attributes)
    return None


def _assigned_by(codes: list[Code]) -> set[Address]:
    """Return the attributes of libraries that code may assign, and add them to `_assignable`."""
    found = (_address_of(name, each) for each in codes for name in each.effects.assigned)
    addresses = {address for address in found if address is not None and statements.is_tracked(address)}
    _assignable.update(addresses)
    return addresses


def _called_by(codes: list[Code]) -> set[Address]:
    """Return what the user's functions may call in libraries for its effect, and add it to `_callable`."""
    functions = (each for each in codes if not is_top_level(each.code))
    found = (_address_of(call.function, each) for each in functions for call in each.effects.calls)
    tracked = (each for each in found if each is not None and each.steps and statements.is_tracked(each))
    addresses = {each for each in tracked if statements.may_set_up(each, str(each.steps[-1]))}
    _callable.update(addresses)
    return addresses


def _read_loaded_functions() -> None:
    """Learn what the functions from pickles may do, since no statement of this process has defined them."""
    for function in list(loaded_functions):
        loaded_functions.discard(function)
        if is_users_module(home_of(function)):
            codes = UserCode([Code(function.__code__, function.__globals__)]).codes
            _assigned_by(codes)
            _called_by(codes)
            _needed_packages.update(_packages_used_by(codes))


def _packages_used_by(codes: list[Code]) -> set[str]:
    """Return the packages that code imports, and those of the globals that it reads."""
    modules = set(bytecode.arguments_of([each.code for each in codes], {"IMPORT_NAME"}))
    for each in codes:
        for name in bytecode.globals_read(each.code):
            value = each.names.get(name)
            kind = value if issubclass(type(value), type) else type(value)
            with ignoring_errors():
                modules.update(map(home_of, (value, *kind.__mro__)))  # type: ignore[union-attr]
                modules.add(namespace_of(value).get("__name__", ""))
    return {package_of(str(name)) for name in modules}


def _is_source_of_module(path: str) -> bool:
    """Return whether a file is the source of a loaded module, which the analysis of a statement reads."""
    return any(origin.file == path for origin in list(recorded_origins().values()))


def _label_of(subject: Address) -> str:
    return f"{_EFFECT} `{subject}`"


class _Watch:
    """One statement. Create it before the statement runs."""

    def __init__(self, statement: ast.stmt, own: list[Code], namespace: dict[str, Any]) -> None:
        self._statement = statement
        self._own = own
        self._namespace = namespace
        self._identifiers = {name for each in own for name in bytecode.identifiers(each.code)}
        self._reached = own
        self._parts: list[Part] = []
        self._inner: set[Address] = set()
        self._has_all_code = True
        if not isinstance(statement, DEFINITIONS):  # it does not run the functions that it refers to
            code = UserCode(own)
            self._reached = code.codes
            self._parts = list(statements.parts_of(statement, self._locate))
            self._inner = _called_by(code.codes)
            used_names.update(code.identifiers)
            self._has_all_code = code.is_complete
        subjects = {part.subject for part in self._parts} | self._inner
        self._probes = {subject: Probe(subject) for subject in subjects}
        self._package_values = self._read_packages()
        self._before = {address: address.read() for address in _assigned_by(self._reached)}
        self._unseen_values: dict[Address, object] = {}
        self._unseen_probes: dict[Address, Probe] = {}
        if not self._has_all_code:
            self._watch_unseen()
        # The user has followed the advice of a note, or has never needed it.
        self._made_up = {each for each in subjects if current.missing.pop(_label_of(each), None)}
        if not isinstance(statement, DEFINITIONS):
            self._name_missing(subjects)
        self._n_modules = len(sys.modules)
        self._is_harmless = True
        self._started = time.monotonic()

    def _read_packages(self) -> dict[str, PackageValues]:
        """Return the values in each editable package whose set-up function the statement calls."""
        packages = {
            package_of(part.subject.module)
            for part in self._parts
            if part.statement is self._statement
            and part.subject.module in recorded_origins()
            and (statements.is_setter(part.name or "") or self._probes[part.subject].patches_imports)
        }
        return {name: PackageValues(name, (each.code for each in self._reached)) for name in packages}

    def _watch_unseen(self) -> None:
        """Watch all that any known code may change, which is much faster than searching large variables."""
        _read_loaded_functions()
        for address in _assignable.difference(self._before):
            value = address.read()
            if is_same(value, address.read()):  # a computed attribute would always seem to have changed
                self._unseen_values[address] = value
        self._unseen_probes = {subject: Probe(subject) for subject in _callable.difference(self._probes)}

    def record_unseen(self) -> None:
        """Record the changes by code that the search has not found."""
        for address, before in self._unseen_values.items():
            if not is_same(before, address.read()):
                current.originals.setdefault(address, before)
        changed = {subject for subject, probe in self._unseen_probes.items() if probe.has_changed()}
        called = {subject for subject in changed if statements.is_setter(str(subject.steps[-1]))}
        if called != changed:  # any use of a library may change the state near an ordinary function
            called |= _called_by(UserCode(self._own, math.inf).codes)
        for subject in changed:
            del self._unseen_probes[subject]
            if subject in called:
                self._omit(subject)

    def _name_missing(self, subjects: set[Address]) -> None:
        """Name what this process lacks of the libraries that the statement uses."""
        seeded = [call.subject for call in current.calls if statements.is_seeding(call.subject)]
        if not current.missing and not seeded:
            return
        packages = _packages_used_by(self._reached)
        for subject in seeded:
            if package_of(subject.module) in packages and subject not in subjects:
                current.omit(f"the random state since `{subject}`", subject, is_new=False)
        if not self._has_all_code:
            packages |= _needed_packages
        labels = [label for label, package in current.missing.items() if package in packages]
        for label in labels:
            del current.missing[label]
        if labels:
            place = "the notebook" if current.is_kernel else "this job"
            sys.stderr.write(
                f"lakeshore: {some(labels)} could not be copied to {place}. If this cell depends on that, "
                "repeat the set-up in this cell\n"
            )

    def _locate(self, variable: str) -> Address | None:
        # A save point has the position of the next statement, and a resuming cell skips some statements.
        if variable not in self._identifiers or "is_skipping" in self._identifiers:
            return None
        return _address_of(Dotted(variable, (), is_local=False), self._own[0])

    def watching(self) -> contextlib.AbstractContextManager[None]:
        """Return the context that notices whether the statement may be repeated."""
        if wrapped_calls.avoids_hook() and not self._may_set_up():
            self._is_harmless = False
            return contextlib.nullcontext()
        return wrapped_calls.watching_effects(self._note_event)

    def _may_set_up(self) -> bool:
        """Return False if `_record` will not repeat the statement, whatever it does."""
        if isinstance(self._statement, DEFINITIONS):
            return any(statements.registrations_of(self._statement))
        return any(
            part.name is None
            or statements.is_setter(part.name)
            or self._probes[part.subject].patches_imports
            or self._probes[part.subject].is_of_container
            or has_trait(part.subject.module, Trait.HAS_DEFAULT_DATABASE)
            for part in self._parts
            if part.statement is self._statement
        )

    def _note_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Notice an audit event that must not happen twice, or a file that another machine may lack."""
        if not self._is_harmless or event in _HARMLESS_EVENTS:
            return
        if event == "open" and accesses.accesses_of(arguments[2]) == ["read"]:
            if accesses.is_in_packages(arguments[0]):
                return
            path = os.path.abspath(str(arguments[0]))  # noqa: PTH100 - without resolving links
            if not accesses.is_users_file(path) or _is_source_of_module(path):
                return
        self._is_harmless = accesses.is_importing() or accesses.is_in_background()
        if not self._is_harmless:
            accesses.skip_reads(self._note_event)

    def finish(self, *, has_failed: bool) -> None:
        """Record the changes that the statement has made."""
        statement = self._statement
        self._is_harmless &= time.monotonic() - self._started < _LONGEST_SECONDS
        self.record_unseen()
        parts = self._parts
        assigned = set(self._before)
        imports = bytecode.arguments_of([each.code for each in self._own], {"IMPORT_NAME"})
        if imports or len(sys.modules) != self._n_modules:  # it may have changed what it has just imported
            parts = list(statements.parts_of(statement, self._locate))
            assigned |= _assigned_by(self._reached).difference(self._unseen_values)
        for address in assigned:
            before = self._before.get(address, _UNKNOWN)
            if not is_same(before, address.read()):
                current.originals.setdefault(address, before)
        for subject in self._inner:
            if package_of(subject.module) in self._package_values and not has_failed:
                continue  # the package's own set-up call, which is repeated or named below, includes it
            probe = self._probes[subject]
            is_unseen = statements.is_setter(str(subject.steps[-1])) and probe.is_opaque
            if is_unseen or statements.is_seeding(subject) or probe.patches_imports or probe.has_changed():
                self._omit(subject)
        if isinstance(statement, DEFINITIONS):
            calls = statements.registrations_of(statement)
            parts = [part for call in calls for part in statements.parts_of(call, self._locate)]
        for part in parts:
            is_top = part.statement is statement or isinstance(statement, DEFINITIONS)
            if not (has_failed and is_top):
                self._record(part, is_top=is_top)

    def _record(self, part: Part, *, is_top: bool) -> None:
        """Record a part that has set a library up. One within a block may have run any number of times."""
        probe = self._probes.get(part.subject) or Probe(part.subject)
        arguments = Arguments(part, self._namespace, self._locate)
        has_changed = probe.has_changed() or arguments.changes_tables
        if part.name is None or probe.patches_imports or arguments.sets_database:
            is_set_up = True
        elif probe.is_of_container:
            is_set_up = has_changed
        else:  # a call with a model or a graph acts on that object
            is_set_up = statements.is_setter(part.name) and (probe.is_opaque or not arguments.has_data)
        call = None
        # A call that was not repeated may have opened a connection, whose later use raises no audit event.
        omitted = {each.package for label, each in current.omissions.items() if label.startswith(_EFFECT)}
        may_be_connected = package_of(part.subject.module) in omitted
        if is_set_up and is_top and self._is_harmless and not may_be_connected:
            call = arguments.call()
        if call is not None:
            values = self._package_values.get(package_of(part.subject.module))
            current.add(values.add_to(call) if values else call)
        elif is_set_up or has_changed or self._has_inner_changes():
            self._omit(part.subject)

    def _has_inner_changes(self) -> bool:
        """Return whether a set-up call has changed its editable package through other functions."""
        inner = (each for each in self._inner if package_of(each.module) in self._package_values)
        return any(self._probes[each].has_changed() for each in inner)

    def _omit(self, subject: Address) -> None:
        current.omit(_label_of(subject), subject, is_new=subject not in self._made_up)
