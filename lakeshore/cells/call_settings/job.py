"""Apply the surroundings of a call in its job. A part that fails gives a note, and the job still runs."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator
from typing import Any

from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.imports import patched
from lakeshore.base.integrations.registry import package_of
from lakeshore.base.processes.identity import this_process
from lakeshore.base.text import first_line
from lakeshore.cells.call_settings import log_handlers, records, replay, values, variables, warning_filters
from lakeshore.cells.call_settings.records import Value
from lakeshore.cells.settings import environment, process_settings
from lakeshore.cells.settings.configurations import CONFIGURATIONS
from lakeshore.cells.settings.process_settings import is_equal
from lakeshore.errors import ClaimLost, JobCancelled, RuntimeMismatch, TransportError
from lakeshore.functions import made_classes
from lakeshore.functions.pickler import loads
from lakeshore.functions.project import running
from lakeshore.functions.project.surroundings import Contents, Note


@contextlib.contextmanager
def applied(
    contents: Contents, note: Note, is_automatic: bool, is_child: bool
) -> Iterator[Callable[[], None]]:
    """Implement `lakeshore.functions.project.surroundings.applied`."""
    with contextlib.ExitStack() as undo:
        job = _InChild(contents, note, undo) if is_child else _OnThread(contents, note, undo)
        if isinstance(job, _InChild):
            job.before_loading(is_automatic=is_automatic)
        try:
            yield job.after_loading
        except Exception as error:
            job.explain(error)
            raise


@functools.lru_cache(maxsize=64)
def _loaded_once(pickled: bytes) -> Any:
    return loads(pickled)


class _Job:
    """What both kinds of job need. `_waiting` has the values whose libraries have not been seen yet."""

    def __init__(self, contents: Contents, note: Note, undo: contextlib.ExitStack) -> None:
        self._contents = contents
        self._settings = records.unpacked(contents.settings)
        self._waiting = list(self._settings.values)
        self._note = note
        self._undo = undo

    def explain(self, error: Exception) -> None:
        """Explain an error that a missing environment variable has caused."""
        *_, (frame, _) = traceback.walk_tb(error.__traceback__)
        if type(error) is KeyError and frame.f_globals is vars(os):
            name = str(error.args[0])
            if name not in variables.unpacked(self._contents.variables).withheld:
                self._note(
                    f"the job has no environment variable {name}. If the notebook has it, store it with the "
                    f"job by using `%%lakeshore submit --env {name}`"
                )

    @contextlib.contextmanager
    def _trying(self, subject: str) -> Iterator[None]:
        try:
            yield
        except (ClaimLost, JobCancelled):
            raise
        except Exception as error:  # noqa: BLE001 - another version of a library may raise anything
            self._note(
                f"{subject} could not be applied ({first_line(f'{type(error).__name__}: {error}', 200)})"
            )

    def _load(self, pickled: bytes) -> Any:
        if records.has_code(pickled) and self._settings.python != sys.implementation.cache_tag:
            raise RuntimeMismatch("it has code for another version of Python")
        return loads(pickled)

    def _is_present(self, value: Value) -> bool:
        """Return whether this thread has the value. Functions cannot be compared."""
        if records.has_code(value.pickled):
            return False
        setting = values.of_module(value.module)[value.name]
        return is_equal(setting.get(sys.modules[value.module]), _loaded_once(value.pickled))

    def _take_loaded(self, imported: str = "") -> list[Value]:
        """Stop waiting for the values whose modules are loaded, or have just been `imported`."""
        candidates = (each for each in self._waiting if each.module in sys.modules)
        found = [each for each in candidates if each.module == imported or _is_loaded(each.module)]
        self._waiting = [each for each in self._waiting if each not in found]
        return found


def _is_loaded(module: str) -> bool:
    return libraries.loaded(module) is not None


class _OnThread(_Job):
    """A job that shares its process, and may only change what belongs to its thread."""

    def after_loading(self) -> None:
        loaded = self._take_loaded()
        for value in loaded:
            if value.name in values.per_thread(value.module):
                with self._trying(f"the {value.name}"):
                    self._put(value)
        names = variables.differing(self._contents.variables, self._contents.file)
        differing = [f"${name}" for name in names]
        if self._contents.kernel != this_process():
            differing += self._differing(loaded)
            self._undo.callback(self._name_the_rest)
        else:  # the notebook may have gone on to the next configuration of a sweep
            configurations = [each for each in loaded if each.name in CONFIGURATIONS.for_module(each.module)]
            differing += self._differing(configurations)
        self._name(differing)

    def _put(self, value: Value) -> None:
        part = values.per_thread(value.module)[value.name]
        module = sys.modules[value.module]
        load = self._load if records.has_code(value.pickled) else _loaded_once
        self._undo.callback(part.put, module, part.get(module))
        part.put(module, load(value.pickled))

    def _differing(self, loaded: list[Value]) -> list[str]:
        names = []
        for value in loaded:
            with self._trying(f"the {value.name}"):
                is_own = value.module == "sys"  # IPython raises the limit itself
                if not (is_own or self._is_present(value)):
                    names.append(f"the {value.name}")
        return names

    def _name_the_rest(self) -> None:
        """Name the differences in the libraries that the job may have imported by now."""
        differing = self._differing(self._take_loaded())
        due = [step for step in self._settings.steps if step.kind != "import" and replay.is_due(step)]
        if due:
            from lakeshore.cells.call_settings.steps import of_set_up  # few jobs need the recorder

            own = {_comparable(step) for step in of_set_up()}
            differing += [step.subject for step in due if _comparable(step) not in own]
        self._name(differing)

    def _name(self, differing: list[str]) -> None:
        if differing:
            self._note(
                "this job shares a process in which the following differ from the notebook at the time of "
                f"the submission: {', '.join(differing)}. To give jobs the submitted values, start the "
                "worker with --process, or in a terminal"
            )


def _comparable(step: records.Step) -> tuple[str, bytes]:
    return step.subject, b"" if records.has_code(step.pickled) else step.pickled


class _InChild(_Job):
    """A job with a process of its own, which serves one notebook and restores its environment by itself."""

    def __init__(self, contents: Contents, note: Note, undo: contextlib.ExitStack) -> None:
        super().__init__(contents, note, undo)
        self._steps = [step for step in self._settings.steps if not replay.is_done(step)]
        self._packages = {name for step in self._steps for name in (step.package, *step.needs)}
        self._is_running = False
        self._is_replaying = False

    def before_loading(self, *, is_automatic: bool) -> None:
        contents = self._contents
        settings = self._settings
        made_classes.by_id.clear()  # the methods of an earlier job's classes have that job's globals
        with self._trying("the environment variables"):
            changes, notes = variables.for_child(contents.variables, contents.file, is_automatic=is_automatic)
            for text in (*notes, *settings.notes):
                self._note(text)
            environment.apply(changes)
        watched = _modules_named(contents.settings).difference(sys.modules)
        if watched:
            self._undo.enter_context(
                patched({name: functools.partial(self._on_import, name) for name in watched})
            )
        for value in settings.values:
            if value.module in sys.modules:
                self._put_if_early(value)

    def after_loading(self) -> None:
        settings = self._settings
        self._take_steps()
        for value in self._take_loaded():
            self._put(value)
        with self._trying("the logging set-up"):
            log_handlers.lend(settings.loggers, self._undo, self._note)
        with self._trying("the warning filters"):
            self._undo.callback(warning_filters.remove, settings.filters, list(warnings.filters))
            warning_filters.add(settings.filters)
        self._is_running = True

    def _on_import(self, name: str, *_: object) -> None:
        for value in self._waiting:
            if value.module == name:
                self._put_if_early(value)
        if not self._is_running:
            return
        log_handlers.set_levels(self._settings.loggers, name)
        if self._is_replaying:
            return
        before = set(sys.modules) - {name}
        # A step could meet a package that is half imported. The end of that import leads here again.
        if all(map(_is_loaded, self._packages & before)) and any(map(replay.is_due, self._steps)):
            with _keeping_settings():
                self._take_steps()
        for value in self._take_loaded(name):
            self._put(value)
        for home in warning_filters.homes_of(self._settings.filters) - before:
            warning_filters.add(self._settings.filters, home)

    def _put_if_early(self, value: Value) -> None:
        setting = values.of_module(value.module).get(value.name)
        if setting is not None and setting.is_early:
            self._put(value)

    def _put(self, value: Value) -> None:
        with self._trying(f"the {value.name}"):
            if not self._is_present(value):
                setting = values.of_module(value.module)[value.name]
                with warnings.catch_warnings(action="ignore"):  # such as the deprecation of an option
                    setting.put(sys.modules[value.module], self._load(value.pickled))

    def _take_steps(self) -> None:
        taker = replay.Replay(self._settings.steps, self._load, self._undo)
        self._is_replaying = True
        while step := next(filter(replay.is_due, self._steps), None):  # one may make another due
            self._steps.remove(step)
            if step.kind == "omission":
                _refuse_if_configuration(step)
                self._note(
                    f"{step.subject} could not be copied to this job. If the job depends on that, repeat the "
                    "set-up in its function"
                )
                continue
            with self._trying(step.subject):
                taker.take(step)
        self._is_replaying = False


def _refuse_if_configuration(omission: records.Step) -> None:
    """Raise an error if the job's functions would get their defaults instead of the configured arguments."""
    job = running.current()
    known = None if job is None else job.project.get("configuring", {}).get(omission.package)
    function = omission.subject.rstrip("`").rpartition(".")[2]
    if known is not None and function not in known:  # otherwise, the job may repeat the set-up itself
        raise TransportError(
            f"{omission.subject} could not be copied to this job, so the functions that {omission.package} "
            "configures would use their defaults. Repeat that set-up in the job's function."
        )


@functools.lru_cache(maxsize=1)
def _modules_named(packed: bytes) -> frozenset[str]:
    """Return the modules after whose import a part of the settings applies."""
    settings = records.unpacked(packed)
    names = warning_filters.homes_of(settings.filters)
    names.update(value.module for value in settings.values)
    names.update(name for step in settings.steps for name in (step.package, *step.needs))
    names.update(package_of(name) for name, *_ in settings.loggers if name)
    return frozenset(names)


@contextlib.contextmanager
def _keeping_settings() -> Iterator[None]:
    """Undo what the block does to the settings and random generators, which the job may have chosen."""
    before = process_settings.read()
    yield
    now = process_settings.read()
    process_settings.write({name: old for name, old in before.items() if not is_equal(old, now.get(name))})
