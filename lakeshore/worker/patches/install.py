"""Install and remove the patches of all libraries."""

from __future__ import annotations

import contextlib
import ctypes
import importlib
import itertools
import os
import pkgutil
import subprocess
import sys
from collections.abc import Callable, Mapping
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.base import hooks
from lakeshore.base.integrations.facts import Needs
from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.imports import Patch, Source, Watch
from lakeshore.base.locks import RLock
from lakeshore.base.patching import Patches, tolerating
from lakeshore.base.processes import exemptions
from lakeshore.functions import submitter
from lakeshore.tracking.accesses import texts_of
from lakeshore.worker import display, os_process, output
from lakeshore.worker.patches import gpus, ipython, processes, prompts, streams
from lakeshore.worker.patches.ipython import Area, areas, wrap_clear
from lakeshore.worker.patches.wrappers import Function, around
from lakeshore.worker.programs.attempt import Attempt, current, group_for
from lakeshore.worker.programs.ending import VARIABLE
from lakeshore.worker.sigterm_effects import watch

IN_FUNCTIONS: Final = Feature[Patch]("patches")
"""The patches of users' libraries in a process that runs job functions."""
IN_CELLS: Final = Feature[Patch]("patches")
"""Those in a process that runs cells."""
IN_KERNELS: Final = Feature[Patch]("patches")
"""Those in a kernel that runs as a job."""
_FOR_GPUS: Final[Mapping[str, Patch]] = {
    **dict.fromkeys(gpus.SHELL_MODULES, gpus.patch_system),
    gpus.SCRIPT_MODULE: gpus.patch_scripts,
}
"""The patches of the functions with which IPython runs shell commands."""
FORKSERVER_MODULE: Final = "multiprocessing.popen_forkserver"
_NAME: Final = VARIABLE.encode()
_ENVIRONMENT: Final = 5
"""The position of the environment among the arguments of ``fork_exec``, in Modules/_posixsubprocess.c."""
_NEW_SESSION: Final = 15
_GROUP: Final = 16


def patch_widgets(patches: Patches, module: ModuleType) -> None:
    """Keep a job's output widget from capturing the cell's output, and from clearing the job's whole log."""
    kind: Any = module.Output

    def enter(original: Function, self: Any) -> Any:
        if output.sink() is None:
            return original(self)
        areas.set((*areas.get(), vars(self).setdefault("_lakeshore_area", Area())))
        return None

    def leave(original: Function, self: Any, *error: Any) -> Any:
        if output.sink() is None:
            return original(self, *error)
        areas.set(areas.get()[:-1])
        return None

    patches.add(lambda: module, "clear_output", wrap_clear)
    patches.add(lambda: kind, "__enter__", around(enter))
    patches.add(lambda: kind, "__exit__", around(leave))


def patch_picklers(patches: Patches, module: ModuleType) -> None:
    """Patch the pickler in `multiprocessing.reduction`."""
    _patch_pickler(patches, module.ForkingPickler)


def patch_joblib(patches: Patches, module: ModuleType) -> None:
    """Patch the pickler in `joblib.pool`, which joblib's multiprocessing backend uses."""
    _patch_pickler(patches, module.CustomizablePickler)


def _patch_pickler(patches: Patches, pickler: type) -> None:
    """Make `pickler` send functions and classes by value if another process could not import them."""
    from lakeshore.functions.pickler import dumps, loads  # only needed if a job uses processes

    def reduce(pickler: object, obj: Any) -> Any:
        # `isinstance` would ask a proxy for its ``__class__``, which may raise.
        if not issubclass(type(obj), (FunctionType, type)):
            return NotImplemented
        if not _is_importable(obj):
            return loads, (dumps(obj),)
        if obj.__module__ == "__main__" and submitter.of_job.main is not None:
            return hooks.reduce_for_process(obj)
        return NotImplemented

    patches.add(lambda: pickler, "reducer_override", lambda _: reduce, create=True)


def _is_importable(obj: Any) -> bool:
    try:
        return pkgutil.resolve_name(f"{obj.__module__}:{obj.__qualname__}") is obj
    except Exception:  # noqa: BLE001 - the lookup runs the code of a lazy module or of a metaclass
        return False


def patch_programs(patches: Patches) -> None:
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


_FOR_ALL_JOBS: Final[Mapping[str, Patch]] = {
    **_FOR_GPUS,
    ipython.OUTPUT_WIDGET_MODULE: patch_widgets,
    "multiprocessing.reduction": patch_picklers,
    FORKSERVER_MODULE: patch_forkserver,
    "joblib.pool": patch_joblib,
}
"""The patches that all jobs need, including cells, by the name of the module to patch."""

_patches = Patches()
_process_patches = Patches()
_program_patches = Patches()
_is_kernel = False  # whether `install_for_kernel` was called
_lock = RLock()
_users: list[Installed] = []
_imports: Watch | None = None

renew = _patches.renew


def add_everywhere(module: str, patch: Patch, needs: Needs | None = None) -> None:
    """Provide a patch for all three kinds of process, such as one that reports a library's metrics."""
    for feature in (IN_FUNCTIONS, IN_CELLS, IN_KERNELS):
        feature.add(module, patch, needs)


class Installed:
    """A context manager that keeps the patches installed while at least one worker is inside it."""

    def __enter__(self) -> None:
        with _lock:
            _users.append(self)
            if len(_users) == 1:
                streams.patch(_patches)
                _install(shared=True)

    def __exit__(self, *exc_info: object) -> None:
        with _lock:
            _users.remove(self)
            if not _users:
                _uninstall()
                with tolerating("restore the streams of logging handlers"):
                    streams.restore_log_handlers()


def install_permanently() -> None:
    """Patch a process that only runs jobs. Its stdout and stderr already belong to the current job."""
    _install(shared=False)


def install_for_cells() -> None:
    """Leave displays and figures to IPython, in a process that will only run cells."""
    _uninstall()
    ipython.disable_display()
    prompts.patch(_patches, None)
    gpus.patch(_patches)
    processes.patch(_process_patches)
    patch_programs(_program_patches)
    _patch_on_import(_FOR_ALL_JOBS, IN_CELLS)


def install_for_kernel() -> None:
    """Report metrics from a kernel that runs as a job, and keep it on its GPUs. Leave the rest to it."""
    global _is_kernel
    _is_kernel = True
    patches = Patches()  # never restored, since the kernel ends with the job
    gpus.patch(patches)
    patch_programs(Patches())
    Watch(patches, _FOR_GPUS, IN_KERNELS).start()


def _install(*, shared: bool) -> None:
    shell = os_process.shell()
    prompts.patch(_patches, getattr(shell, "kernel", None))
    gpus.patch(_patches)
    if not shared or watch.handler is not None:  # a worker within another program does not handle SIGTERM
        processes.patch(_process_patches)
    if not _is_kernel:  # a kernel keeps its own after a worker has stopped
        patch_programs(_program_patches)
    by_module = dict(_FOR_ALL_JOBS)
    if shell is not None:
        ipython.patch_shell(_patches, shell)
    else:
        by_module[ipython.DISPLAY_MODULE] = ipython.patch_display
        ipython.patch_builtins(_patches)
        if not shared:
            for plotting in display.PLOTTING.declared():
                plotting.avoid_windows()
    _patch_on_import(by_module, IN_FUNCTIONS)


def _uninstall() -> None:
    if _imports is not None:
        _imports.stop()
    _patches.restore()
    _process_patches.restore()
    _program_patches.restore()


def _patch_on_import(*sources: Source) -> None:
    global _imports
    _imports = Watch(_patches, *sources)
    _imports.start()
