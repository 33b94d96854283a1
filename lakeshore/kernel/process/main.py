"""The entry point of the ipykernel's process."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import traceback

from lakeshore.base.start_up import lasting_imports
from lakeshore.kernel.options import KernelOptions
from lakeshore.kernel.packets import Start
from lakeshore.kernel.process import conda, watched_start
from lakeshore.kernel.process.keeper_link import KeeperLink
from lakeshore.worker.os_process import kill_on_hang_up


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
        watched_start.watch(app, until_ready)
    try:
        app.initialize()
        conda.redirect_magics(app.shell)
        app.kernel.prepare(KernelOptions(**options), keeper, start)
    except Exception:  # noqa: BLE001 - the keeper shows the traceback
        traceback.print_exc(file=sys.__stderr__)
        os._exit(1)  # an orderly exit would wait for threads, and delete the temporary files of variables
    asyncio.get_event_loop().call_soon(until_ready.close)
    app.start()
    app.kernel.save_after_exit()
