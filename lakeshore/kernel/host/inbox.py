"""The requests that wait in a kernel's directory until a keeper takes them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from lakeshore.kernel.host.record_file import read_records, write_records
from lakeshore.kernel.options import KernelFolder
from lakeshore.kernel.packets import Request


def put(folder: KernelFolder, request: Request) -> None:
    """Store a request, or raise `OSError`. What the user types into a prompt or a widget is dropped."""
    if request.message.kind not in ("input_reply", "comm_msg"):
        folder.create()
        write_records(folder.inbox / f"{request.serial:020}", [request])


def read(folder: KernelFolder, *, removes: bool) -> Iterator[Request]:
    """Yield the requests in their order. With `removes`, each is deleted after it has been handled."""
    for path in sorted(folder.inbox.glob("[0-9]*")):
        for record in read_records(path):
            yield Request(*record)
        if removes:
            with contextlib.suppress(OSError):
                path.unlink()
