"""Keeps the plane informed of a worker's inventory."""

from __future__ import annotations

import contextlib
import functools
import shutil
import threading
from dataclasses import replace
from typing import Final

from lakeshore.base.gpu_reports import GpuReport
from lakeshore.base.gpus import Assignment, devices
from lakeshore.inventory import Inventory, current_inventory
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.worker.notebook_names import notebook_in
from lakeshore.worker.os_process import shell

_DETECT_SECONDS: Final = 2.0


class _Gpus:
    """The GPUs of this process. A driver can take seconds to answer, so a thread asks it."""

    def __init__(self) -> None:
        self.names: tuple[str, ...] = ()
        self.reports: tuple[GpuReport, ...] = ()
        self.is_known = threading.Event()
        if shutil.which("nvidia-smi") is None:
            self._detect()
        else:
            threading.Thread(target=self._detect, name="lakeshore-gpus", daemon=True).start()

    def _detect(self) -> None:
        if Assignment.of() is not None:  # otherwise nothing suggests that the worker's jobs use a GPU
            with contextlib.suppress(ValueError):
                found = devices.identified_gpus()
                self.reports = tuple(GpuReport(gpu.id, gpu.number, gpu.product) for gpu in found)
        self.names = current_inventory().with_gpus().gpus
        self.is_known.set()


_gpus = functools.cache(_Gpus)


class InventoryReport:
    """The inventory of one slot, which the plane stores with the slot's next claim."""

    def __init__(self, plane: Plane, worker_id: str) -> None:
        self._plane, self._worker_id = capabilities(plane), worker_id
        self._last: tuple[Inventory, tuple[str, ...]] | None = None

    def update(self) -> None:
        """Report the inventory if it has changed."""
        if self._last is None and Assignment.of() is not None:
            _gpus().is_known.wait(_DETECT_SECONDS)  # after this claim, the next may be hours away
        inventory, gpus = now = current_inventory(), _gpus().names
        if now != self._last:
            self._last = now
            notebook = notebook_in(getattr(shell(), "user_ns", {})) or ""
            self._plane.describe_worker(
                self._worker_id, replace(inventory, gpus=gpus, gpu_reports=_gpus().reports, notebook=notebook)
            )

    def close(self) -> None:
        """Stop reporting."""
        self._plane.describe_worker(self._worker_id, None)
