"""The entry point of the ipykernel's process."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lakeshore.base.patching import replaced
from lakeshore.base.start_up import lasting_imports
from lakeshore.kernel.options import KernelOptions
from lakeshore.kernel.packets import Start
from lakeshore.kernel.process.keeper_link import KeeperLink
from lakeshore.worker.os_process import kill_on_hang_up, print_stack_on_crash


def main(connection_file: str, socket_path: str, wakeup: str, stop: str, hang_up: str) -> None:
    """Run an ipykernel for a keeper."""
    for descriptor in (wakeup, stop):
        os.set_inheritable(int(descriptor), False)
    keeper = KeeperLink(socket_path, int(wakeup), int(stop))
    kill_on_hang_up(int(hang_up), 0)  # the kernel and its process group end with the keeper
    options, fields = keeper.call("start")
    start = Start(*fields)

    with lasting_imports():
        import ipykernel_launcher
        from ipykernel.kernelapp import IPKernelApp

        from lakeshore.kernel.process.kernel import DurableKernel

    sys.argv = [ipykernel_launcher.__file__, "-f", connection_file]  # libraries recognize a notebook by these
    asyncio.set_event_loop(asyncio.new_event_loop())  # `prepare` needs the loop before ipykernel starts it
    app = IPKernelApp.instance(kernel_class=DurableKernel)
    until_ready = contextlib.ExitStack()
    if start.is_watched:
        watch_start(app, until_ready)
    try:
        app.initialize()
        redirect_magics(app.shell)
        app.kernel.prepare(KernelOptions(**options), keeper, start)
    except Exception:  # noqa: BLE001 - the keeper shows the traceback
        traceback.print_exc(file=sys.__stderr__)
        os._exit(1)  # an orderly exit would wait for threads, and delete the temporary files of variables
    asyncio.get_event_loop().call_soon(until_ready.close)
    app.start()
    app.kernel.save_after_exit()


def redirect_magics(shell: Any) -> None:
    """Adapt IPython's magics, which find their environment and their program through `sys`."""
    programs = Path(sys.prefix, "base", "path")  # see `lakeshore.agent.assemble`
    magics = shell.magics_manager.magics["line"]
    for name in ("conda", "mamba", "micromamba"):
        if programs.exists() and (magic := shell.find_line_magic(name)):
            redirected = functools.partial(_run_in, Path(programs.read_text()), magic)
            magics[name] = functools.update_wrapper(redirected, magic)


def _run_in(programs: Path, magic: Callable[[str], None], line: str) -> None:
    with replaced(sys, prefix=str(programs.parent), executable=str(programs / "python")):
        magic(line)


# Let the keeper see all that a starting process writes, even just before a crash. ipykernel replaces
# `sys.stdout` and `sys.stderr` by buffers, and their descriptors by pipes that its own threads empty. A
# process that dies takes their content along. Only a start that follows a failed one is watched, because a
# program that is started meanwhile keeps writing to the keeper instead of the notebook.


def watch_start(app: Any, until_ready: contextlib.ExitStack) -> None:
    """Keep the output of an `IPKernelApp` that is not initialized yet on the original descriptors."""
    redirect = app.init_io
    original: Any = sys.stdout
    original.reconfigure(line_buffering=True)
    print_stack_on_crash()

    def init_io() -> None:
        keeper = os.dup(2)
        redirect()
        for descriptor, stream in ((1, sys.stdout), (2, sys.stderr)):
            pipe = os.dup(descriptor)
            until_ready.callback(os.close, pipe)
            until_ready.callback(os.dup2, pipe, descriptor)
            os.dup2(keeper, descriptor)
            until_ready.enter_context(replaced(stream, echo=sys.__stderr__))
        os.close(keeper)

    app.init_io = init_io
