"""Load a kernel's save in a second process, because an object that pickles may still fail to load."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

from lakeshore.base.text import duration
from lakeshore.kernel.host.kernel_process import KernelProcess
from lakeshore.kernel.options import KernelOptions
from lakeshore.kernel.packets import Start, packed, values
from lakeshore.metrics.memory import free_memory
from lakeshore.worker.outcome import how_ended

_POLL_SECONDS: Final = 0.05
_LONGEST_SECONDS: Final = 1800.0
_SPARE_BYTES: Final = 512 << 20
_SPARE_SHARE: Final = 0.25
"""The part of the free memory that the second process must leave."""


async def failures(
    options: KernelOptions, variables: dict[str, str], start: Start, socket: Path
) -> dict[str, str]:
    """Return what the newest save would fail to restore, with the reasons."""
    report: asyncio.Future[dict[str, str]] = asyncio.get_running_loop().create_future()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            async for verb, *arguments in values(reader):
                if verb == "tried":
                    report.set_result(*arguments)
                # Only "start" has a result. Without a host, the process leaves the kernel's files alone.
                writer.write(packed([asdict(replace(options, host=None)), start._replace(is_trial=True)]))

    spare_bytes = max(_SPARE_BYTES, _SPARE_SHARE * free_memory())
    deadline = time.monotonic() + _LONGEST_SECONDS
    with contextlib.closing(await asyncio.start_unix_server(serve, socket)):
        process = KernelProcess(options, variables, socket, lambda message: None)
        ended = asyncio.create_task(process.wait())
        try:
            while not report.done():
                if ended.done():
                    how = how_ended(ended.result(), process.memory_kills)
                    return {"the variables": f"a process that was loading their save {how}"}
                if free_memory() < spare_bytes:
                    return {"the variables": "there is not enough free memory to check that their save loads"}
                if time.monotonic() > deadline:
                    return {"the variables": f"their save did not load within {duration(_LONGEST_SECONDS)}"}
                await asyncio.sleep(_POLL_SECONDS)
            return report.result()
        finally:
            process.signal(signal.SIGKILL)  # its finalizers would complete files that the kernel has open
            await ended
