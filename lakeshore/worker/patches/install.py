"""Install and remove the patches of all libraries."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from lakeshore.base.integrations.facts import Needs
from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.imports import Patch, Source, Watch
from lakeshore.base.locks import RLock
from lakeshore.base.patching import Patches, tolerating
from lakeshore.worker import display, os_process
from lakeshore.worker.patches import (
    gpus,
    ipython,
    ipywidgets,
    multiprocessing,
    processes,
    programs,
    prompts,
    streams,
)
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
_FOR_ALL_JOBS: Final[Mapping[str, Patch]] = {
    **_FOR_GPUS,
    ipython.OUTPUT_WIDGET_MODULE: ipywidgets.patch,
    "multiprocessing.reduction": multiprocessing.patch,
    programs.FORKSERVER_MODULE: programs.patch_forkserver,
    "joblib.pool": multiprocessing.patch_joblib,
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
    programs.patch(_program_patches)
    _patch_on_import(_FOR_ALL_JOBS, IN_CELLS)


def install_for_kernel() -> None:
    """Report metrics from a kernel that runs as a job, and keep it on its GPUs. Leave the rest to it."""
    global _is_kernel
    _is_kernel = True
    patches = Patches()  # never restored, since the kernel ends with the job
    gpus.patch(patches)
    programs.patch(Patches())
    Watch(patches, _FOR_GPUS, IN_KERNELS).start()


def _install(*, shared: bool) -> None:
    shell = os_process.shell()
    prompts.patch(_patches, getattr(shell, "kernel", None))
    gpus.patch(_patches)
    if not shared or watch.handler is not None:  # a worker within another program does not handle SIGTERM
        processes.patch(_process_patches)
    if not _is_kernel:  # a kernel keeps its own after a worker has stopped
        programs.patch(_program_patches)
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
