"""`sys.argv` as a setting, and the order and the `sys.argv` of a notebook's imports."""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Callable, Iterable
from itertools import pairwise
from typing import Final

from lakeshore.base.credentials import is_possible_credential
from lakeshore.base.integrations.imports import Notice
from lakeshore.base.patching import replaced
from lakeshore.base.text import encodable

OF_KERNEL: Final = ["ipykernel_launcher.py", "-f", "kernel.json"]
"""Stands for the arguments of any kernel, which name another file each time."""
_LAUNCHER: Final = re.compile(r"(ipykernel_launcher|kernel_launcher|ipykernel.__main__)\.py$")

at_import: Final[dict[str, list[str]]] = {}
"""`sys.argv` at the start of each import, in their order. The key "" has that before all recorded ones."""


def _record(name: str) -> None:
    if name not in sys.modules:  # an earlier attempt may have failed
        at_import.pop(name, None)
    at_import[name] = list(getattr(sys, "argv", ()))


def start_recording() -> Callable[[], None]:
    """Fill `at_import` until the result is called."""
    at_import.setdefault("", list(sys.argv))
    notice = Notice(_record)
    notice.start()
    return notice.stop


def storable(argv: list[str]) -> list[str]:
    """Return arguments without the name of a kernel's file, and without possible credentials."""
    words = [encodable(str(each)) for each in argv]
    if len(words) > 1 and _LAUNCHER.search(words[0]) and words[1].startswith(("-f", "--f=")):
        words[: 3 if words[1] == "-f" else 2] = OF_KERNEL
    for index, (before, word) in enumerate(pairwise(words), 1):
        option, equals, value = word.partition("=") if "=" in word else ("", "", word)
        if is_possible_credential((option or (before if before[:1] == "-" else "")).lstrip("-"), value):
            words[index] = f"{option}{equals}WITHHELD_BY_LAKESHORE"
    return words


def put(argv: list[str]) -> None:
    """Apply a result of `storable`, unless this process has the original."""
    if storable(sys.argv) != argv:
        sys.argv[:] = argv


def of_imports(names: Iterable[str]) -> dict[str, list[str]]:
    """Return the `storable` arguments with which modules were imported, unless they are `OF_KERNEL`."""
    found = {name: tuple(at_import.get(name, at_import.get("", sys.argv))) for name in names}
    stored = {argv: storable(list(argv)) for argv in set(found.values())}
    return {name: stored[argv] for name, argv in found.items() if stored[argv] != OF_KERNEL}


def using(argv: list[str] | None) -> contextlib.AbstractContextManager[None]:
    """Give the block its own `sys.argv`. With None, it gets a copy of the present one."""
    return replaced(sys, argv=list(sys.argv if argv is None else argv))
