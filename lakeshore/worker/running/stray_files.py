"""Name the files that an owner's job writes in the worker's home directory, or beside its uploaded code."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from lakeshore import settings
from lakeshore.base.text import some
from lakeshore.shipping.hidden import is_hidden
from lakeshore.tracking import accesses, native

_MOST_NAMED: Final = 100


class StrayFiles:
    """Watches one attempt of a job from `folder`. `root` is that of its keys, and `code` its git tree."""

    def __init__(self, folder: str, root: Path, code: Path | None, note: Callable[[str], object]) -> None:
        home = os.path.join(os.path.expanduser("~"), "")  # noqa: PTH111, PTH118 - they raise no error
        self._home = None if f"{folder}{os.sep}".startswith(home) else home  # a member's own worker
        self._ours = (f"{settings.read().home.resolve()}{os.sep}", f"{root}{os.sep}")
        self._code = None if code is None else f"{code}{os.sep}"
        self._note = note
        self._in_home: set[str] = set()
        self._in_code: set[str] = set()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Watch the block, and then write the notes to the job's log."""
        try:
            with native.reporting(), accesses.watching_events(self._on_open, ("open",)):
                accesses.skip_reads(self._on_open)
                yield
        finally:
            self._explain()

    def _on_open(self, _: str, arguments: tuple[Any, ...]) -> None:
        given, _, flags = arguments
        if isinstance(given, int) or not flags & accesses.WRITING:
            return
        path = accesses.absolute(given)
        if "/__pycache__/" in path or len(self._in_home) + len(self._in_code) >= _MOST_NAMED:
            return
        if self._code is not None and path.startswith(self._code):
            self._in_code.add(path.removeprefix(self._code))
        elif self._home is not None and path.startswith(self._home) and not path.startswith(self._ours):
            name = path.removeprefix(self._home)
            if not is_hidden(name):  # libraries keep their caches there, and `logins` names the rest
                self._in_home.add(f"~/{name}")

    def _explain(self) -> None:
        if self._in_home:
            self._note(
                f"the job wrote {some(sorted(self._in_home))} in the home directory of the worker's account. "
                "The jobs of all owners share that directory, and its files do not come back. Use a path "
                "within your project instead"
            )
        if self._in_code:
            self._note(
                f"the job wrote {some(sorted(self._in_code))} in {self._code}, which is a temporary copy of "
                "your repository. Use a path that is relative to the working directory instead"
            )
