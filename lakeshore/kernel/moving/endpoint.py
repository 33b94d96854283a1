"""`Endpoint`: one end of a transfer. The relay calls it directly, or through ssh."""

from __future__ import annotations

import contextlib
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple

from lakeshore.base.text import size
from lakeshore.kernel.files.channel import serve
from lakeshore.kernel.host import saves_link
from lakeshore.kernel.host.ledger import CellLedger
from lakeshore.kernel.options import ORIGIN, KernelFolder, origin_of
from lakeshore.kernel.saving import completed, history
from lakeshore.kernel.saving.head import Save, heads, write_head
from lakeshore.kernel.saving.index import Damaged, content_of, index_of, read_piece, write_piece
from lakeshore.kernel.saving.pythons import python_of
from lakeshore.planes.blobs import free_bytes
from lakeshore.wire.content import check_name, size_of

ONE_WAY: Final = ("write",)
"""The link would be idle during the round trips of these calls."""


class Offer(NamedTuple):
    """A kernel's newest save. `content` starts with its index, and `origin` is the result of `origin_of`."""

    save: Save
    content: list[str]
    python: str
    origin: str
    completed: dict[str, str | None] | None = None


class Endpoint:
    """The saves of one kernel. What has arrived stays in its directory, so a later transfer continues."""

    def __init__(self, folder: KernelFolder, directory: str | None = None) -> None:
        if directory and not folder.ledger.exists():  # no job has applied ``--saves`` yet
            folder.create()
            list(saves_link.prepare(folder, directory))  # that job repeats the warnings
        self._folder = folder
        self._saves = folder.saves(CellLedger(folder.ledger).facts.variables)
        self._incoming = content_of(folder.incoming)
        self._thread = ThreadPoolExecutor(1)
        self._writing: Future[None] | None = None

    def offer(self) -> Offer | None:
        """Describe the newest save, if it can be read."""
        with contextlib.suppress(Damaged, StopIteration):
            head = next(heads(self._saves))
            index = index_of(head)
            content = list(dict.fromkeys([head.index_name, *index.pieces]))
            files = completed.read(self._saves)
            return Offer(head.save, content, python_of(head, index), origin_of(self._saves), files)
        return None

    def read(self, names: list[str]) -> list[bytes] | None:
        """Return pieces, or None if one is damaged, or a newer save has replaced it."""
        with contextlib.suppress(Damaged):
            return [read_piece(content_of(self._saves), name) for name in names]
        return None

    def lacking(self, names: list[str]) -> list[str]:
        """Collect the pieces that any kernel on this machine has, and return the others."""
        self._wait()
        self._folder.create()
        self._incoming.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        for name in self._incoming.names().keys() - set(map(check_name, names)):
            self._incoming.set_aside(name)
        self._incoming.empty_trash()
        for content in map(content_of, self._folder.saves_on_machine()):
            with contextlib.suppress(OSError):  # its kernel may be deleting them
                for name in content.names().keys() & names:
                    if not self._incoming.has(name) and content.has(name):
                        history.link(str(content.path / name), str(self._incoming.path / name))
        has = self._incoming.is_sound if sys.platform == "darwin" else self._incoming.has  # see `content_of`
        lacking = [name for name in names if not has(name)]
        needed = sum(map(size_of, lacking))
        if needed > free_bytes(self._incoming.path):
            raise OSError(f"{self._folder.incoming} has no room for {size(needed)}. Free some disk space")
        return lacking

    def write(self, names: list[str], pieces: list[bytes]) -> None:
        """Start to store pieces, so that the next ones can travel meanwhile."""
        self._wait()
        self._writing = self._thread.submit(self._fill, names, pieces)

    def _fill(self, names: list[str], pieces: list[bytes]) -> None:
        for name, data in zip(names, pieces, strict=True):
            write_piece(self._incoming, name, data)

    def _wait(self) -> None:
        if self._writing is not None:
            self._writing.result()

    def finish(
        self, save: list[Any], index_name: str, origin: str, files: dict[str, str | None] | None = None
    ) -> None:
        """Make the pieces a save, which the keeper can then be told to use."""
        self._wait()
        for head in heads(self._folder.incoming):
            head.path.unlink()
        (self._folder.incoming / ORIGIN).write_text(origin)
        write_head(self._folder.incoming, Save(*save), index_name)
        completed.write(self._folder.incoming, files or {})


def main(folder: str, directory: str) -> None:
    """Serve a relay on the standard input and output, which ssh carries."""
    try:
        endpoint = Endpoint(KernelFolder(Path(folder)), directory)
        serve(lambda verb, *arguments: getattr(endpoint, verb)(*arguments), ONE_WAY)
    except OSError as error:
        sys.exit(f"the variables cannot be copied: {error}")
