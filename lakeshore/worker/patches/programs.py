"""Give the mark of the current attempt to each program that it starts. See `lakeshore.worker.programs`."""

from __future__ import annotations

import contextlib
import ctypes
import importlib
import itertools
import os
import subprocess
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, Final

from lakeshore.base.patching import Patches
from lakeshore.base.processes import exemptions
from lakeshore.tracking.accesses import texts_of
from lakeshore.worker.patches.wrappers import Function, around
from lakeshore.worker.programs.attempt import Attempt, current
from lakeshore.worker.programs.ending import VARIABLE
from lakeshore.worker.programs.shelter import group_for

FORKSERVER_MODULE: Final = "multiprocessing.popen_forkserver"
_NAME: Final = VARIABLE.encode()
_ENVIRONMENT: Final = 5
"""The position of the environment among the arguments of ``fork_exec``, in Modules/_posixsubprocess.c."""
_NEW_SESSION: Final = 15
_GROUP: Final = 16


def patch(patches: Patches) -> None:
    """Patch the standard library. No other patch of `os.system` may be in the same set."""
    if not hasattr(os, "fork"):
        return
    patches.add(lambda: subprocess, "_fork_exec", _in_attempts(_fork_exec))
    patches.add(lambda: importlib.import_module("_posixsubprocess"), "fork_exec", _in_attempts(_fork_exec))
    patches.add(lambda: os, "system", _in_attempts(_system, "os"), on_top=True)
    patches.add(lambda: os, "execve", _in_attempts(_spawn, "os"))
    for name in ("posix_spawn", "posix_spawnp", "fork", "forkpty"):
        patches.add(lambda: os, name, _in_attempts(_fork if "fork" in name else _posix_spawn, "os"))


def patch_forkserver(patches: Patches, module: ModuleType) -> None:
    """Patch the start of a process by the fork server, whose own environment has no mark."""
    patches.add(lambda: module.Popen, "_launch", _in_attempts(_launch))


def _in_attempts(hook: Function, module: str | None = None) -> Callable[[Function], Function]:
    """Like `around`, but pass the attempt first. Calls from outside an attempt reach the original."""

    def call(original: Function, *args: Any, **kwargs: Any) -> Any:
        attempt = current.get()
        if attempt is None:
            return original(*args, **kwargs)
        return hook(attempt, original, *args, **kwargs)

    return around(call, module)


def _inherited() -> list[bytes]:
    """Return the environment of the process. Unlike `os.environ`, it includes what `os.putenv` has set."""
    entries: Any = ctypes.POINTER(ctypes.c_char_p).in_dll(ctypes.pythonapi, "environ")
    return list(itertools.takewhile(bool, entries or ()))


def _parsed(entries: list[bytes]) -> dict[bytes, bytes]:
    return dict(entry.partition(b"=")[::2] for entry in entries)


def _is_unmarked(argv: Any) -> bool:
    return exemptions.is_unmarked(" ".join(texts_of(argv)))


def _spawn(attempt: Attempt, original: Function, path: Any, argv: Any, env: Any, **options: Any) -> Any:
    """Start a program with the mark, and record it."""
    given = _parsed(_inherited()) if env is None else env
    variables = {os.fsencode(name): value for name, value in given.items() if os.fsencode(name) != _NAME}
    if _is_unmarked(argv):
        return original(path, argv, variables, **options)
    if files := sys.modules.get(
        "lakeshore.job_files.patches"
    ):  # loky, for one, passes a copy of `os.environ`
        variables |= files.environment_for(variables)
    attempt.prepare()
    pid = original(path, argv, variables | {_NAME: attempt.mark.encode()}, **options)
    attempt.note(pid)
    return pid


def _posix_spawn(attempt: Attempt, original: Function, *args: Any, **options: Any) -> Any:
    if not options.get("setsid") and options.get("setpgroup") is None and (group := group_for(attempt)):
        options["setpgroup"] = group
    return _spawn(attempt, original, *args, **options)


def _fork_exec(attempt: Attempt, original: Function, *args: Any) -> Any:
    """Start a program for `subprocess`, asyncio, multiprocessing or loky."""

    def start(path: None, argv: Any, variables: dict[bytes, bytes]) -> Any:
        entries = [b"=".join(item) for item in variables.items()]
        return original(*args[:_ENVIRONMENT], entries, *args[_ENVIRONMENT + 1 :])

    has_group = args[_NEW_SESSION] or args[_GROUP] != -1
    if not (has_group or _is_unmarked(args[0])) and (group := group_for(attempt)):
        args = (*args[:_GROUP], group, *args[_GROUP + 1 :])
    given = args[_ENVIRONMENT]
    return _spawn(attempt, start, None, args[0], None if given is None else _parsed(given))


def _system(attempt: Attempt, original: Function, command: Any) -> Any:
    if f"{VARIABLE}={attempt.mark}".encode() in _inherited():
        attempt.prepare()
        return original(command)
    # Other threads share the environment that the original passes on. With `cwd`, this uses `fork_exec`.
    code = subprocess.call(  # noqa: S602 - the job's own command
        os.fsdecode(command), shell=True, cwd=".", close_fds=False, restore_signals=False
    )
    return code << 8 if code >= 0 else -code


def _fork(attempt: Attempt, original: Function) -> Any:
    attempt.prepare()
    group = group_for(attempt)
    result = original()
    pid = result if isinstance(result, int) else result[0]
    if pid == 0 and group is not None:
        with contextlib.suppress(OSError):  # `forkpty` has started a session
            os.setpgid(0, group)
    attempt.note(pid or os.getpid())  # both processes do so, since either may be killed or be late
    if pid == 0:
        os.putenv(_NAME, attempt.mark)
    return result


class _Exported(str):
    """A mark that enters the environment of the process that unpickles it, which may lack lakeshore."""

    def __reduce__(self) -> Any:
        return exec, (f"import os; os.environ[{VARIABLE!r}] = {self!r}", {})


class _Joined(int):
    """A process group that is joined by the process that unpickles it."""

    def __reduce__(self) -> Any:
        return exec, (f"import os\ntry: os.setpgid(0, {self:d})\nexcept OSError: pass", {})


def _launch(attempt: Attempt, original: Function, self: Any, process: Any) -> None:
    attempt.prepare()
    vars(process)["_lakeshore_mark"] = _Exported(attempt.mark)
    if group := group_for(attempt):
        vars(process)["_lakeshore_group"] = _Joined(group)
    original(self, process)
    attempt.note(self.pid)
