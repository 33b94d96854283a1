"""Keep a job on its worker's GPUs when it sets ``CUDA_VISIBLE_DEVICES`` or a related variable.

The value is translated as it is set, because the next statement may initialize the GPU runtime. The job
reads back the translated value, so that a copy of `os.environ` is right for another process too.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import subprocess
import sys
from collections.abc import Mapping
from types import ModuleType
from typing import Any, Final

from lakeshore.base.gpus import Assignment, has_opened_gpu
from lakeshore.base.gpus.assignment import SELECTORS, VARIABLES
from lakeshore.base.gpus.commands import with_values
from lakeshore.base.patching import Patches
from lakeshore.base.text import plural
from lakeshore.worker.patches.wrappers import Function, around

SHELL_MODULES: Final = ("IPython.core.interactiveshell", "ipykernel.zmqshell")
"""The modules whose function ``system`` runs a ``!command``."""
SCRIPT_MODULE: Final = "IPython.core.magics.script"
_SHELL_SCRIPT: Final = re.compile(r"(\S*/)?(ba|z|da)?sh\b")
_PROCESSES: Final = re.compile(r"--nproc[-_]per[-_]node[= ]+(\d+)")
"""The option of torchrun for its number of processes."""
_MORE_GPUS: Final = "To give each job more GPUs, use --gpus-per-worker with `connect` or `worker start`"

_set: Final = type(os.environ).__setitem__
_delete: Final = type(os.environ).__delitem__


class _GpuGuard:
    """Translates the choices of this process's jobs.

    Attributes
    ----------
    requested : dict
        The values that the variables were last set to, before their translation.
    """

    def __init__(self, assignment: Assignment) -> None:
        self._assignment = assignment
        self._chosen = dict(assignment.variables)
        self._seen: set[tuple[str, str]] = set()
        self._told: set[str] = set()
        self.requested: dict[str, str] = {}

    def set(self, name: str, wanted: str | None) -> None:
        """Set or remove one of the `VARIABLES` of this process."""
        value = self.translate(name, wanted)
        if wanted is None:
            self.requested.pop(name, None)
        else:
            self.requested[name] = wanted
            self._check_timing(name, wanted, value)
        if value is not None:
            _set(os.environ, name, value)
        elif name in os.environ:
            _delete(os.environ, name)

    def translate(self, name: str, wanted: str | None) -> str | None:
        """Return the value that a variable gets instead of `wanted`."""
        choice = self._assignment.choose(name, wanted)
        if choice.missing:
            used = f"runs with {name}={choice.value} instead"
            self._tell(
                f"{name}={wanted} asks for GPU {', '.join(choice.missing)}, but this job has {self._count} "
                f"and numbers start at 0. The job {used}. {_MORE_GPUS}"
            )
        return choice.value

    def _check_timing(self, name: str, wanted: str, value: str | None) -> None:
        """Report a new choice that comes after the runtime has read the variable, which it does only once."""
        # Each job of a notebook repeats the notebook's choice, and the worker restores its own in between.
        if value is None or wanted == self._assignment.variables.get(name) or (name, wanted) in self._seen:
            return
        self._seen.add((name, wanted))
        if value != self._chosen.get(name, value) and has_opened_gpu(os.getpid()):
            self._tell(
                f"{name}={wanted} only affects the programs that the job starts, because this process has "
                "already used the GPU. Set the variable before the first use of the GPU, and restart the "
                "notebook's kernel"
            )
        self._chosen[name] = value

    def environment(self, given: Mapping[Any, Any]) -> dict[str, Any]:
        """Return the environment for a program that the job starts with the environment `given`."""
        variables = {os.fsdecode(name): value for name, value in given.items()}
        for name in VARIABLES:
            wanted = os.fsdecode(variables.pop(name)) if name in variables else None
            is_inherited = wanted == os.environ.get(name)
            value = wanted if is_inherited else self.translate(name, wanted)
            if value is not None:
                variables[name] = value
        return variables

    def command(self, text: str) -> str:
        """Return a shell command in which the assignments to the variables are translated."""
        processes = _PROCESSES.search(text)
        if processes and 0 < len(self._assignment.gpus) < int(processes[1]):
            self._tell(
                f"the command starts {processes[1]} processes, but this job has {self._count}. {_MORE_GPUS}"
            )
        return with_values(text, self._value_in_command)

    def _value_in_command(self, name: str, wanted: str | None) -> str | None:
        if wanted is not None:
            return self.translate(name, wanted) or None
        if name in SELECTORS:
            self._tell(
                f"the shell computes the value of {name}, so the command may use the GPU of another worker. "
                "Write the GPU's number in the command, or set the variable with %env"
            )
        return None

    @property
    def _count(self) -> str:
        count = len(self._assignment.gpus)
        return f"{count} {plural(count, 'GPU')}"

    def _tell(self, text: str) -> None:
        """Print a note once, although every later cell of the notebook makes the same choice."""
        if text not in self._told:
            self._told.add(text)
            with contextlib.suppress(AttributeError, OSError, ValueError):  # the job has closed the stream
                sys.stderr.write(f"lakeshore: {text}\n")


_guard: _GpuGuard | None = None


def as_requested() -> dict[str, str]:
    """Return the environment as the job has set it, without the worker's assignment and the translations."""
    if _guard is None:
        return dict(os.environ)
    return {name: value for name, value in os.environ.items() if name not in VARIABLES} | _guard.requested


def patch(patches: Patches) -> None:
    """Patch the standard library, if this process belongs to a worker with an assignment."""
    global _guard
    assignment = Assignment.of()
    if _guard is None and assignment is not None:
        _guard = _GpuGuard(assignment)
    if _guard is None:
        return
    environ = type(os.environ)  # also the class of `os.environb`
    patches.add(lambda: environ, "__setitem__", around(functools.partial(_set_item, _guard)))
    patches.add(lambda: environ, "__delitem__", around(functools.partial(_delete_item, _guard)))
    patches.add(lambda: environ, "clear", around(_clear))
    patches.add(lambda: os, "putenv", functools.partial(_putting, _guard))
    patches.add(lambda: subprocess.Popen, "__init__", around(functools.partial(_start, _guard)))
    patch_system(patches, os)


def patch_system(patches: Patches, module: ModuleType) -> None:
    """Patch a module's function ``system``, which runs a shell command."""
    guard = _guard
    if guard is None:
        return

    def system(original: Function, command: Any) -> Any:
        return original(guard.command(command) if isinstance(command, str) else command)

    patches.add(lambda: module, "system", around(system, module.__name__))


def patch_scripts(patches: Patches, module: ModuleType) -> None:
    """Patch the method behind ``%%bash`` and ``%%sh``."""
    guard = _guard
    if guard is None:
        return

    def shebang(original: Function, self: Any, line: str, cell: str) -> Any:
        return original(self, line, guard.command(cell) if _SHELL_SCRIPT.match(line) else cell)

    patches.add(lambda: getattr(module, "ScriptMagics", None), "shebang", around(shebang))


def _is_guarded(name: object) -> bool:
    return isinstance(name, (str, bytes)) and os.fsdecode(name) in VARIABLES


def _set_item(guard: _GpuGuard, original: Function, self: Any, name: Any, value: Any) -> None:
    if _is_guarded(name) and isinstance(value, (str, bytes)):
        guard.set(os.fsdecode(name), os.fsdecode(value))
    else:
        original(self, name, value)


def _delete_item(guard: _GpuGuard, original: Function, self: Any, name: Any) -> None:
    if _is_guarded(name):
        guard.set(os.fsdecode(name), None)
    else:
        original(self, name)


def _clear(original: Function, self: Any) -> None:
    # The original loops until no variable is left, but the assignment stays.
    for name in list(self):
        del self[name]


def _putting(guard: _GpuGuard, original: Function) -> Function:
    @functools.wraps(original)
    def putenv(name: Any, value: Any) -> None:
        is_of_environ = sys._getframe(1).f_code is _set.__code__  # its value is already translated
        if _is_guarded(name) and not is_of_environ:
            guard.set(os.fsdecode(name), os.fsdecode(value))
        else:
            original(name, value)

    putenv.__module__ = "os"  # where pickle finds the replacement
    return putenv


def _start(guard: _GpuGuard, original: Function, self: Any, args: Any, *more: Any, **options: Any) -> None:
    if options.get("env") is not None:
        options["env"] = guard.environment(options["env"])
    if options.get("shell") and isinstance(args, str):
        args = guard.command(args)
    original(self, args, *more, **options)
