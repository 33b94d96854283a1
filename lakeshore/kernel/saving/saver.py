"""`Saver`: decide when a kernel is saved."""

from __future__ import annotations

import asyncio
import contextlib
import pickle
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import cloudpickle
import msgpack

from lakeshore.kernel.process.keeper_link import KeeperLink
from lakeshore.kernel.saving.head import Save, latest


class Saver:
    """Saves the variables of a shell in a directory, which may not exist yet."""

    def __init__(self, shell: Any, folder: Path, keeper: KeeperLink) -> None:
        self._shell = shell
        self._folder = folder
        self._keeper = keeper
        self._number = 0
        self._loop = asyncio.get_event_loop()

    def restore(self) -> Save | None:
        """Load the newest usable save, and return it with all that is missing, or None if there is none."""
        save = latest(self._folder)
        if save is not None:
            self._shell.user_ns.update(pickle.loads((self._folder / "variables").read_bytes()))  # noqa: S301
            self._number = save.cell
        return save

    @contextlib.contextmanager
    def cell(self, number: int, *, resumes: bool) -> Iterator[None]:
        """Run a cell in the block. If it `resumes`, `restore` was not called, and the newest save is of it."""
        self._number = number
        yield

    def after_request(self) -> None:
        """Plan a save. The thread of a subshell may call this too."""
        self._loop.call_soon_threadsafe(self._loop.call_later, 1, self.save_now)

    def save_now(self) -> None:
        """Save the variables, and wait until that has succeeded or failed."""
        hidden = self._shell.user_ns_hidden
        variables = {name: value for name, value in self._shell.user_ns.items() if name not in hidden}
        save = Save(self._number, None, time.time(), {})
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            (self._folder / "variables").write_bytes(cloudpickle.dumps(variables))
            (self._folder / "head").write_bytes(msgpack.packb(save))
        except Exception as error:  # noqa: BLE001 - pickling runs the user's code
            self._keeper.report_failed_save(str(error))
        else:
            self._keeper.report_save(save)
