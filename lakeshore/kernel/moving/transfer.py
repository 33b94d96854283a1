"""Copy the newest save of one kernel to another. This blocks, and changes neither kernel's variables."""

from __future__ import annotations

import contextlib
import shlex
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Final

from lakeshore.base.text import size
from lakeshore.errors import DispatchError
from lakeshore.kernel.client.records import KernelRecord, kernels_folder
from lakeshore.kernel.client.sites import Host, Site
from lakeshore.kernel.files.channel import Channel
from lakeshore.kernel.moving.endpoint import ONE_WAY, Endpoint, Offer
from lakeshore.kernel.options import KernelFolder
from lakeshore.kernel.saving.head import Save
from lakeshore.kernel.saving.pythons import mismatch
from lakeshore.planes.ssh.command import SshFailed
from lakeshore.wire.content import size_of

Call = Callable[..., Any]

_BATCH_BYTES: Final = 4 << 20
_RETRY_SECONDS: Final = 2.0


@contextlib.contextmanager
def endpoint_of(site: Site, record: KernelRecord) -> Iterator[Call]:
    """Yield a function that calls a method of a kernel's `Endpoint` by its name."""
    if isinstance(site, Host):
        arguments = f'saves "$home"/kernels/{shlex.join([record.id, site.spec.saves or ""])}'
        with contextlib.closing(Channel(lambda: site.start(arguments), ONE_WAY)) as channel:
            yield channel.call
    else:
        endpoint = Endpoint(KernelFolder(kernels_folder() / record.id), site.spec.saves)
        yield lambda verb, *arguments: getattr(endpoint, verb)(*arguments)


@dataclass
class Transfer:
    """One copy from `source` to `target`.

    Attributes
    ----------
    python : str
        The target's version of Python.
    number : int
        A request number of the target's relay. The save counts as made before all later cells.
    show : callable
        Shows the progress, and raises an error once the user has interrupted the cell.
    """

    source: Call
    target: Call
    python: str
    number: int
    show: Callable[[str], None]
    sent_bytes: int = 0
    total_bytes: int = 0

    def run(self) -> None:
        """Copy the save. Once that has begun, an outage only pauses it."""
        damaged = None
        while True:
            try:
                offer = self._offer()
                if offer == damaged:
                    raise DispatchError("that kernel's save is damaged. Run a cell in it to make a new one.")
                if self._copy(offer):
                    return
                damaged = offer
            except SshFailed as error:
                if error.is_of_script or error.is_refused or not self.total_bytes:
                    raise
                self.show(f"{error} The transfer continues when the host answers.")
                time.sleep(_RETRY_SECONDS)

    def _offer(self) -> Offer:
        fields = self.source("offer")
        if fields is None:
            raise ValueError("that kernel has no saved variables. `%lakeshore kernel list` shows the others.")
        offer = Offer(*fields)
        if offer.python != self.python:
            raise ValueError(
                f"nothing has changed, because those variables {mismatch(offer.python, self.python)}. Use a "
                f"kernel with Python {offer.python} (see `--python` of `lakeshore kernel add`), or pass the "
                "data in files."
            )
        return offer

    def _copy(self, offer: Offer) -> bool:
        """Return whether the source still had all pieces."""
        self.total_bytes = sum(map(size_of, offer.content))
        lacking = self.target("lacking", offer.content)
        needed = self.sent_bytes + sum(map(size_of, lacking))
        for names, pieces in self._read_ahead(_batches(lacking)):
            if pieces is None:
                return False
            self.show(f"copying the variables, {size(self.sent_bytes)} of {size(needed)}")
            self.target("write", names, pieces)
            self.sent_bytes += sum(map(len, pieces))
        save = Save(*offer.save)._replace(cell=self.number)
        self.target("finish", save, offer.content[0], offer.origin, offer.completed)
        return True

    def _read_ahead(self, batches: list[list[str]]) -> Iterator[tuple[list[str], list[bytes] | None]]:
        """Yield each batch with its pieces, while the next one is being read."""
        with ThreadPoolExecutor(1) as thread:
            reading = thread.submit(self.source, "read", batches[0])
            for names, following in zip(batches, [*batches[1:], []], strict=True):
                pieces = reading.result()
                reading = thread.submit(self.source, "read", following)
                yield names, pieces


def _batches(names: list[str]) -> list[list[str]]:
    """Group small pieces, since each call takes a round trip."""
    batches: list[list[str]] = [[]]
    for name in names:
        if sum(map(size_of, batches[-1])) >= _BATCH_BYTES:
            batches.append([])
        batches[-1].append(name)
    return batches
