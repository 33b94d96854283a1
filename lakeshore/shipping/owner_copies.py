"""Place a job's files in its owner's directory, on a worker that other owners are waiting for."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import IO, Any

from lakeshore.shipping.cluster_sharing import Uses
from lakeshore.shipping.host_copies import Copies
from lakeshore.shipping.manifest import Manifest


class FilesInUse(Exception):
    """The job cannot start yet. The message names what it has to wait for."""


class OwnerCopies(Copies):
    """Copies that raise `FilesInUse` instead of waiting. `on_start` is called once the job can start."""

    def __init__(
        self, state: Path, folder: Path, manifest: Manifest, *, on_start: Callable[[], None], **options: Any
    ) -> None:
        super().__init__(state, folder, manifest, **options)
        self._on_start = on_start

    def _begin_waiting(self, obstacle: str, note: Callable[[str], None]) -> None:
        raise FilesInUse(obstacle)

    def _announce(self, use: IO[str], others: Uses) -> None:
        super()._announce(use, others)
        self._on_start()
