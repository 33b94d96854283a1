"""The job function of a kernel. Stored jobs refer to it by name."""

from __future__ import annotations

import asyncio
import contextlib
import os
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, Final

from lakeshore.base import posix
from lakeshore.context import run
from lakeshore.kernel.host import saves_link
from lakeshore.kernel.host.address import BEAT_SECONDS
from lakeshore.kernel.host.kernel_process import Variables
from lakeshore.kernel.host.ledger import CellLedger
from lakeshore.kernel.options import KernelFolder, KernelOptions
from lakeshore.worker.sigterm_effects import watch

_POLL_SECONDS: Final = 0.1
_TOUCH_SECONDS: Final = 3600.0


def keep_kernel(**fields: Any) -> None:
    """Run a kernel until it has no work. The arguments are those of `KernelOptions`."""
    from lakeshore.kernel.host.keeper import Keeper  # a relay imports this module only to submit the job

    options = KernelOptions(**fields)
    folder = KernelFolder(Path(options.folder))
    folder.create()
    watch.finish_job()  # the kernel itself decides whether a SIGTERM has affected a cell
    variables = Variables(options)
    if not variables.fetch():
        _postpone(folder, options)
        return
    warnings = list(saves_link.prepare(folder, options.saves))
    with (
        tempfile.TemporaryDirectory(prefix="", dir=posix.private_folder("kernels")) as private,
        ThreadPoolExecutor(1) as thread,  # the worker stops a job by raising an exception in this thread
    ):
        keeper = Keeper(options, Path(private), variables)
        serving = thread.submit(asyncio.run, keeper.run(warnings))
        tidy_at = beat_at = 0.0
        try:
            while not wait([serving], _POLL_SECONDS).done:
                if run.stopping:
                    keeper.is_draining.set()
                elif keeper.has_started.is_set() and time.monotonic() >= tidy_at:
                    tidy_at = time.monotonic() + _TOUCH_SECONDS
                    # The worker gives up on a job without progress. Here the keeper does, cell by cell.
                    run.checkpoint(time.time())
                    _touch(folder, Path(private))
                elif variables.is_new:
                    variables.hand_back()
                if time.monotonic() >= beat_at:
                    beat_at = time.monotonic() + BEAT_SECONDS
                    _beat(folder)
        finally:
            keeper.is_cancelled.set()
    variables.hand_back(is_needed=serving.result())
    if serving.result():
        run.checkpoint(time.time())  # on a stopping worker, this returns the job to its queue


def stores_folder() -> Path:
    """Return the directory that has the jobs of local kernels if the home is on the network."""
    return posix.private_folder("stores")


def _postpone(folder: KernelFolder, options: KernelOptions) -> None:
    """Note why the cells stay queued. The next relay that sees them submits another job."""
    ledger = CellLedger(folder.ledger)
    if not ledger.is_new:
        ledger.facts.notes.append(
            f"the kernel has waited for this notebook to send {', '.join(options.variables)} again, because "
            "the host's agent was restarted."
        )
        ledger.commit()
        ledger.file.close()


def _beat(folder: KernelFolder) -> None:
    with contextlib.suppress(OSError):
        os.utime(folder.address)
        saves_link.renew(folder)


def _touch(folder: KernelFolder, private: Path) -> None:
    """Keep the programs that clean /tmp and scratch disks from deleting the files of a running kernel."""
    with contextlib.suppress(OSError):
        for path in (folder.path, private, *private.rglob("*"), *stores_folder().rglob("*")):
            os.utime(path)
