"""Repeat the notebook's imports and set-up statements in a child process, which keeps their effects."""

from __future__ import annotations

import contextlib
import importlib
import re
import sys
import warnings
import weakref
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

from lakeshore.analysis.modules import namespace_of
from lakeshore.base.integrations import registry
from lakeshore.cells.call_settings.records import Step, has_code

if TYPE_CHECKING:
    from lakeshore.cells.set_up.record import Assignment, Call

_SWITCH: Final = re.compile(r"\.(set|use|enable|disable)([_A-Z]\w*)?`")
"""Matches the subject of a call that can safely be made again, in case a job has undone it."""
_ADDITION: Final = re.compile(r"\.(register|add_)\w*`")
"""Matches the subject of a call that does not override an earlier switch."""

_imported: Final[set[str]] = set()
_called: Final[dict[str, list[Step]]] = {}
"""The calls that have run for each package, in the order of their last runs."""
_set_up: Final[dict[str, weakref.ref[ModuleType]]] = {}
"""The import of each editable package in which its calls have run. A later job may import it again."""


def is_due(step: Step) -> bool:
    """Return whether this process has the libraries that a step waits for."""
    if step.package in sys.modules and step.package not in sys.stdlib_module_names:
        return True
    return all(name in sys.modules for name in step.needs)


def is_done(step: Step) -> bool:
    """Return whether a step is an import that this process has tried."""
    return step.kind == "import" and step.subject in _imported


@contextlib.contextmanager
def _quietly() -> Iterator[None]:
    """Hide output, which the notebook has already displayed."""
    with warnings.catch_warnings(action="ignore"), contextlib.redirect_stdout(_Muted(sys.stdout)) as muted:
        try:
            yield
        finally:
            muted.is_muted = False


class _Muted:
    """A stream that discards text for a while. A library may keep it for later output."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self.is_muted = True

    def write(self, text: str) -> int:
        return len(text) if self.is_muted else int(self._stream.write(text))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


class Replay:
    """Takes the steps of one job. Its assignments last until `undo` is closed."""

    def __init__(self, steps: list[Step], load: Callable[[bytes], Any], undo: contextlib.ExitStack) -> None:
        self._calls = [step for step in steps if step.kind == "call"]
        self._load = load
        self._undo = undo

    def take(self, step: Step) -> None:
        """Repeat an import, a call or an assignment. The last two may raise any error."""
        if step.kind == "import":
            _imported.add(step.subject)
            with contextlib.suppress(Exception, SystemExit), _quietly():  # most jobs do not need it
                importlib.import_module(step.subject)
        elif step.kind == "call":
            self._call(step)
        else:
            self._assign(self._load(step.pickled))

    def _call(self, step: Step) -> None:
        wanted = [each for each in self._calls if each.package == step.package]
        done = _calls_done_in(step.package)
        if _is_outdated(step, wanted, done):
            with contextlib.suppress(*([Exception] if step in done else [])):  # it may work only once
                _run(self._load(step.pickled))
            done[:] = [*(each for each in done if each != step), step]
            return
        following = [each for each in wanted[wanted.index(step) + 1 :] if not _ADDITION.search(each.subject)]
        are_switches = all(_SWITCH.search(each.subject) for each in (step, *following))
        is_repeated = are_switches and step.package not in registry.packages()
        if is_repeated or has_code(step.pickled):
            with contextlib.suppress(Exception):  # the library accepts the call only once
                call = self._load(step.pickled)
                if is_repeated or any(map(_is_class_of_job, call.values.values())):
                    _run(call)

    def _assign(self, assignment: Assignment) -> None:
        address = assignment.address
        address.parent.follow()  # it imports the module
        before = address.read()
        if address.module == "__main__" and getattr(before, "__module__", None) == "__main__":
            return  # the call has brought its own copy
        address.write(assignment.value)

        @self._undo.callback
        def restore() -> None:
            with contextlib.suppress(Exception):  # a library's setter may raise anything
                address.write(before)


def _calls_done_in(package: str) -> list[Step]:
    """Return the list of the calls that have run in the present import of a package."""
    earlier = _set_up.get(package)
    if earlier is not None and (package not in sys.modules or earlier() is not sys.modules[package]):
        del _set_up[package]
        _called.pop(package, None)
    return _called.setdefault(package, [])


def _is_outdated(step: Step, wanted: list[Step], done: list[Step]) -> bool:
    """Return whether a call has not run, or a call that should not follow it has run since."""
    if step not in done:
        return True
    following = wanted[wanted.index(step) + 1 :]
    subjects = {each.subject for each in following} - {step.subject}
    since = done[done.index(step) + 1 :]
    return any(each not in following and (each in wanted or each.subject not in subjects) for each in since)


def _is_class_of_job(value: object) -> bool:
    """Return whether a value is this job's copy of a class, which must replace that of an earlier job."""
    if not isinstance(value, type):
        return False
    return namespace_of(sys.modules.get(value.__module__)).get(value.__name__) is value


def _run(call: Call) -> None:
    with _quietly(), contextlib.ExitStack() as stack:
        if call.has_state:
            from lakeshore.cells.set_up.own_state import keeping_submitted_state  # few jobs need its imports

            for address in call.libraries.values():
                address.follow()  # it imports the module
            package = registry.package_of(call.subject.module)
            _set_up[package] = weakref.ref(sys.modules[package])
            stack.enter_context(keeping_submitted_state(package, call.inputs))
        names = {name: address.follow() for name, address in call.libraries.items()}
        exec(call.source, names | call.values)  # noqa: S102 - the user's own statement
