"""What a job does for the clients of its call, from before they are loaded until it ends."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from lakeshore.base.integrations.imports import patched
from lakeshore.cells.call_settings import private_file
from lakeshore.cells.clients import credentials, releasing, standard
from lakeshore.cells.settings import environment
from lakeshore.cells.settings.base import RECORDERS


@contextlib.contextmanager
def using(fn: Mapping[str, Any], note: Callable[[str], object], is_child: bool) -> Iterator[None]:
    """Load and run a call in the block. `fn` is the field of its envelope."""
    _take_keys(fn.get("clients", {}).get("file"))
    # ``from sqlalchemy import create_engine`` must find the recorder when the call is loaded. Only a job
    # with a process to itself may patch that process.
    recording = patched(RECORDERS, standard.PATCHES) if is_child else contextlib.nullcontext()
    with recording, releasing.at_end(note):
        yield


def _take_keys(file: str | None) -> None:
    for name, text in private_file.read(file)["private"].items():
        digest = name.removeprefix(credentials.HANDED_OVER).removesuffix(environment.OF_VARIABLE)
        credentials.memory.texts[digest] = text or ""
