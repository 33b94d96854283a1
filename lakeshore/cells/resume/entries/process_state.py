"""The state of the process that a library may read or change on its way to the user's code.

`torch.no_grad`, for example, remembers the mode that it finds, and sets that mode again at the end. It must
therefore find the mode from before the first call, and not that of the snapshot.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any, Final, NamedTuple

from lakeshore.base.credentials import is_private_variable
from lakeshore.cells.resume.features import MODES
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.cells.settings import environment, process_settings

_GENERATOR: Final = process_settings.generator_label("")
_NOT_UNDONE: Final = "set-up"
"""The settings with this word only add to a process, such as its logging handlers."""


class ProcessState(NamedTuple):
    """All of the state, or only the part that differs from another. Snapshots contain the name of this class.

    Attributes
    ----------
    autograd : object or None
        The value of that `features.Mode`.
    environment : dict
        The value of each variable, or None if it is not set.
    """

    settings: dict[str, Any]
    autograd: Any
    environment: dict[str, str | None]
    folder: Path | None
    path: list[str] | None
    arguments: list[str] | None

    @classmethod
    def read(cls) -> ProcessState:
        """Return the whole state. This may raise `Obstacle`."""
        settings = {name: value for name, value in process_settings.read().items() if _NOT_UNDONE not in name}
        autograd = next((mode.read() for mode in MODES.active() if mode.kind == "autograd"), None)
        return cls(settings, autograd, dict(os.environ), Path.cwd(), list(sys.path), list(sys.argv))

    def unlike(self, other: ProcessState) -> ProcessState:
        """Return what must be written to get from another whole state to this one, and all random states."""
        settings = {
            name: value
            for name, value in self.settings.items()
            if name.endswith(_GENERATOR) or not process_settings.is_equal(value, other.settings.get(name))
        }
        names = self.environment.keys() | other.environment.keys()
        environment = {
            name: self.environment.get(name)
            for name in sorted(names)
            if self.environment.get(name) != other.environment.get(name)
        }
        return ProcessState(
            settings,
            self.autograd,
            environment,
            None if self.folder == other.folder else self.folder,
            None if self.path == other.path else self.path,
            None if self.arguments == other.arguments else self.arguments,
        )

    def check_storable(self) -> None:
        """Raise `Obstacle` if a snapshot must not have this state."""
        for name, value in self.environment.items():
            if is_private_variable(name, value):
                raise Obstacle(f"it replaces the environment variable {name}, which may be a credential")

    def write(self) -> None:
        """Give the process this state."""
        environment.apply(self.environment)
        if self.folder is not None:
            os.chdir(self.folder)
        if self.path is not None:
            sys.path[:] = self.path
        if self.arguments is not None:
            sys.argv = list(self.arguments)
        for mode in MODES.active():
            if mode.kind == "autograd" and self.autograd is not None:
                mode.write(self.autograd)
        for problem in process_settings.write(self.settings):
            raise CannotResume(problem)
