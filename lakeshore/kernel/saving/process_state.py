"""`ProcessState`: the environment, the directory and the imports of a kernel."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NotRequired, TypedDict

from lakeshore import settings
from lakeshore.analysis import lazy_imports
from lakeshore.analysis.editable import is_editable
from lakeshore.analysis.modules import is_own_source, loaded_own_modules, namespace_of
from lakeshore.base.credentials import is_possible_credential, suggests_credential
from lakeshore.cells.request import CellSource
from lakeshore.cells.settings import environment, process_settings
from lakeshore.functions.project import module_origins
from lakeshore.kernel.saving.secrets import Origin, Secrets
from lakeshore.shipping.job_imports import importing_saved
from lakeshore.tracking import accesses


class ProcessFacts(TypedDict):
    """How a process differs from a new one.

    Attributes
    ----------
    path, first_path : list of str
        `sys.path` now, and when the process started.
    sources : dict
        The file and the imported source of each of the user's modules.
    keys, private
        The origins of the credentials in variables, and of those in the environment by name.
    pending_imports : list of str
        The result of `lazy_imports.pending`, unless it is empty.
    """

    environment: environment.Changes
    path: list[str]
    first_path: list[str]
    folder: str | None
    argv: list[str] | None
    modules: list[str]
    sources: dict[str, tuple[str, bytes]]
    first_folder: NotRequired[str]
    keys: NotRequired[list[Origin]]
    private: NotRequired[dict[str, Origin]]
    pending_imports: NotRequired[list[str]]


class ProcessState:
    """Compares the process with its state at the start, since the next one may be on another node."""

    def __init__(self, secrets: Secrets, cells: Mapping[str, CellSource]) -> None:
        self._cells = cells
        self._secrets = secrets
        self._environ = environment.current()
        self._path = list(sys.path)
        self._argv = list(sys.argv)
        self._folder = Path.cwd()
        self._modules = set(sys.modules)

    def private(self) -> list[str]:
        """Return the changed environment variables that are neither stored nor found in a file."""
        return [name for name, origin in self._unstored().items() if origin is None]

    def _unstored(self) -> dict[str, Origin | None]:
        self._secrets.read_environment()
        return {
            name: self._secrets.files.origin_of(value)
            for name, value in self._changes().items()
            if value and self._is_private(name, value)
        }

    def _is_private(self, name: str, value: str) -> bool:
        if self._secrets.redacted(value) != value:
            return True
        # An id looks like a token, but the cell that has it is stored anyway.
        is_in_cell = any(value in each.text for each in self._cells.values())
        return is_possible_credential(name, value) and (suggests_credential(name) or not is_in_cell)

    def _changes(self) -> environment.Changes:
        changes = environment.changes(self._environ, {*environment.of_services(), *accesses.set_by_imports()})
        # Jobs do not get lakeshore's own settings, but a cell may have chosen them for its kernel.
        chosen = (name for name in settings.DESCRIPTIONS if os.environ.get(name) != self._environ.get(name))
        return changes | {name: os.environ.get(name) for name in chosen}

    def read(self) -> ProcessFacts:
        """Return the present state."""
        private = self._unstored()
        folder = self._folder
        with contextlib.suppress(OSError):  # it has been deleted
            folder = Path.cwd()
        module_origins.record_new()
        facts = ProcessFacts(
            environment={name: value for name, value in self._changes().items() if name not in private},
            path=list(map(str, sys.path)),
            first_path=self._path,
            folder=None if folder == self._folder else str(folder),
            first_folder=str(self._folder),
            argv=None if sys.argv == self._argv else [self._secrets.redacted(str(each)) for each in sys.argv],
            modules=[name for name in list(sys.modules) if name not in self._modules],
            sources={
                name: (origin.file, origin.source)
                for name, origin in module_origins.recorded_origins().items()
                if origin.file is not None
                and origin.file.endswith(".py")
                and not self._secrets.are_in([memoryview(origin.source)])
            },
            keys=list(self._secrets.origins.values()),
            private={name: origin for name, origin in private.items() if origin is not None},
        )
        if pending := lazy_imports.pending():
            facts["pending_imports"] = pending
        return facts

    def undo_lazy_imports(self, facts: ProcessFacts, on_failure: contextlib.ExitStack) -> None:
        """Unload the user's modules that are newer than a save, if one was a pending import at that time.

        The save has no state of such a module, but its variables lead to it. The next use imports it again.
        """
        pending = facts.get("pending_imports", [])
        newer = set(loaded_own_modules()).difference(self._modules, facts["modules"])
        newer = {name for name in newer if not is_editable(name)}  # its import may work only once
        if not any(f"{each}.".startswith(f"{name}.") for each in pending for name in newer):
            return
        for name in [name for name in sorted(newer, reverse=True) if is_own_source(sys.modules[name])]:
            module = sys.modules.pop(name)
            on_failure.callback(sys.modules.update, {name: module})
            package, _, member = name.rpartition(".")
            if namespace_of(sys.modules.get(package)).get(member) is module:
                on_failure.callback(setattr, sys.modules[package], member, module)
                delattr(sys.modules[package], member)
        lazy_imports.declare(pending)

    def recover_keys(self, facts: ProcessFacts) -> dict[str, str]:
        """Read the credentials from their files, and return the environment variables that are lost."""
        for origin in facts.get("keys", ()):
            self._secrets.recover(origin)
        missing = {}
        for name, origin in facts.get("private", {}).items():
            text = self._secrets.recover(origin)
            environment.apply({name: text})
            if text is None:
                missing[f"os.environ[{name!r}]"] = (
                    f"it may be a credential, and {origin['path']} no longer has it"
                )
        return missing

    def write(self, facts: ProcessFacts) -> dict[str, str]:
        """Restore the state, and return what could not be restored."""
        missing = {}
        environment.apply(facts["environment"])
        if self._path == facts["first_path"]:
            sys.path[:] = facts["path"]
        else:  # the kernel has moved to another environment
            known = [entry in facts["first_path"] for entry in facts["path"]]
            added = [entry for entry in facts["path"] if entry not in facts["first_path"]]
            n_first = [*known, True].index(True)
            sys.path[:] = [*added[:n_first], *self._path, *added[n_first:]]
        if facts["argv"] is not None:
            sys.argv = facts["argv"]
        try:
            os.chdir(facts["folder"] or self._folder)
        except OSError as error:
            missing[f"the working directory {facts['folder']}"] = str(error.strerror)
        chosen = self._changes()
        with importing_saved(facts["sources"]):
            process_settings.import_all(facts["modules"])
        lazy_imports.declare(facts.get("pending_imports", ()))
        chosen |= facts["environment"]
        environment.apply(chosen)  # an import may have overwritten the user's later choice
        # The same imports will set the other variables in the next process too.
        self._environ |= {name: text for name, text in environment.current().items() if name not in chosen}
        module_origins.record_new()
        return missing
