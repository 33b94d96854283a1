"""Keep the last output of a ``!command`` that ends while the kernel is being saved.

`Waiting` saves from within pexpect's ``select``, which then times out without another look at the terminal.
If the program has ended meanwhile, ``spawn.read_nonblocking`` reports the end and leaves its output unread.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from types import ModuleType
from typing import Any

from lakeshore.base.integrations.imports import patched
from lakeshore.base.patching import Patches
from lakeshore.worker.patches.wrappers import around


def reading_to_the_end() -> AbstractContextManager[None]:
    """In the block, pexpect reads once more before it reports the end of a program's output."""
    return patched({"pexpect.pty_spawn": _patch_pexpect})


def _patch_pexpect(patches: Patches, module: ModuleType) -> None:
    def read_again(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        try:
            return original(*args, **kwargs)
        except module.EOF:
            return original(*args, **kwargs)

    patches.add(lambda: module.spawn, "read_nonblocking", around(read_again))
