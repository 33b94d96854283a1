"""Applies the environment variables, settings, clients and seeds of a call from `lakeshore.calls.earlier`."""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import warnings
import zlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from lakeshore import wire
from lakeshore.base.integrations.imports import patched
from lakeshore.cells import generators
from lakeshore.cells.clients import credentials, releasing, standard
from lakeshore.cells.set_up import record
from lakeshore.cells.settings import call_variables as variables
from lakeshore.cells.settings import environment, loggers, private_file, process_settings
from lakeshore.cells.settings.base import RECORDERS
from lakeshore.errors import ClaimLost, JobCancelled, RuntimeMismatch, TransportError
from lakeshore.functions.pickler import loads
from lakeshore.functions.project.module_origins import origin_of
from lakeshore.functions.project.module_places import ABSENT
from lakeshore.wire.earlier import project_of

if TYPE_CHECKING:
    from lakeshore.worker.running.state import RunState


def _read(state: RunState, stored: bytes | str) -> bytes:
    """Return a part of a project. A string is the name of content."""
    return bytes(state.open(stored) if isinstance(stored, str) else stored)


class Surroundings:
    """What a call has from its notebook. A part that fails gives a note, and the job still runs."""

    def __init__(self, state: RunState, project: dict[str, Any], ending: contextlib.ExitStack) -> None:
        self._state = state
        self._project = project
        self._ending = ending
        self._stored = project.get("surroundings")
        self._settings: list[Any] = ["", [], [], [], [], []]

    @contextlib.contextmanager
    def trying(self, subject: str) -> Iterator[None]:
        """Turn an error of the block into a note."""
        try:
            yield
        except (ClaimLost, JobCancelled):
            raise
        except Exception as error:  # noqa: BLE001 - another version of a library may raise anything
            self._state.note(f"{subject} could not be applied ({type(error).__name__}: {error})")

    def open(self) -> None:
        """Apply what the loading of the call may depend on."""
        state, stored = self._state, self._stored
        if stored is not None:
            self._settings = wire.unpack(zlib.decompress(_read(state, stored["settings"])))[:6]
            is_automatic = state.rules.is_own_worker_of(stored["kernel"])
            changes, notes = variables.for_child(
                _read(state, stored["variables"]), stored["file"], is_automatic=is_automatic
            )
            environment.apply(changes)
            for text in (*notes, *self._settings[5]):
                state.note(text)
        elif "surroundings" in project_of(state.envelope):
            state.note("this job lacks the notebook's settings, because its worker lacks --allow-pickled")
        if state.rules.allow_pickled:
            self._open_clients(state.envelope.fn.get("clients", {}).get("file"))
        self._put_values(is_early=True)
        if state.envelope.fn.get("kind") == "ref":  # a seed that its module sets may depend on the rank
            self._seed()

    def _open_clients(self, file: str | None) -> None:
        for name, text in private_file.read(file)["private"].items():
            digest = name.removeprefix(credentials.HANDED_OVER).removesuffix(environment.OF_VARIABLE)
            credentials.memory.texts[digest] = text or ""
        self._ending.enter_context(patched(RECORDERS, standard.PATCHES))
        self._ending.enter_context(releasing.at_end(self._state.note))

    def begin(self) -> None:
        """Apply the rest, once the call has been loaded."""
        _, _, steps, configured, filters, _ = self._settings
        process_settings.import_all(self._project.get("required_preloads", []))
        for kind, package, subject, _, pickled in steps:
            self._take_step(kind, package, subject, pickled)
        self._put_values(is_early=False)
        for name, level, propagates, handlers in configured:
            logger = logging.getLogger(name)
            logger.setLevel(level)
            logger.propagate = logger.propagate and propagates
            forms = [
                (os.fsdecode(to), at, *form, *(None, None, "%")[len(form) :]) for to, at, _, form in handlers
            ]
            if forms:  # otherwise a library keeps its own handler
                loggers.write({name: (level, logger.propagate, forms)})
        for action, message, home, name, module, line in reversed(filters):
            if isinstance(category := getattr(sys.modules.get(home), name, None), type):
                warnings.filterwarnings(action, message, category, module, line)
        if self._state.envelope.fn.get("kind") != "ref":
            self._seed()

    def _seed(self) -> None:
        if (packed := self._state.envelope.cfg.get("random_states")) is not None:
            states = wire.unpack(packed)
            process_settings.import_all([name for name in states if name in generators.GENERATORS])
            generators.restore(states)

    def _load(self, pickled: bytes) -> Any:
        if b"cloudpickle" in pickled and self._settings[0] != sys.implementation.cache_tag:
            raise RuntimeMismatch("it has code for another version of Python")
        return loads(pickled)

    def _put_values(self, *, is_early: bool) -> None:
        for name, module, pickled in self._settings[1]:
            process_settings.import_all([module])
            if module in sys.modules:  # the worker may lack a library that only the notebook uses
                with self.trying(f"the {name}"):
                    if process_settings.find(name)[1].is_early or not is_early:
                        process_settings.put(name, self._load(pickled))

    def _take_step(self, kind: str, package: str, subject: str, pickled: bytes) -> None:
        """Repeat an import, a call or an assignment with which the notebook has set a package up."""
        if kind == "import":
            process_settings.import_all([subject])
        elif kind == "omission":
            known = self._project.get("configuring", {}).get(package)
            text = f"{subject} could not be copied to this job. Repeat that set-up in the job's function"
            if known is not None and subject.rstrip("`").rpartition(".")[2] not in known:
                raise TransportError(text)  # the functions that it configures would use their defaults
            self._state.note(text)
        else:
            with self.trying(subject):
                change = self._load(pickled)
                if kind == "call" and change.has_state:  # it must restore only what was not sent
                    process_settings.import_all([each.module for each in change.libraries.values()])
                    for name in self._project.get("unsent", {}).keys() & sys.modules.keys():
                        origin_of(name).outdated = dict.fromkeys(self._project["unsent"][name], ABSENT)
                record.current.write(([change], []) if kind == "call" else ([], [change]))
            for label in record.current.take_missing():
                self._state.note(f"{label} could not be applied")
