"""Recognize the effects that code has outside its directory, which must not be repeated unasked.

Reading is no effect, even if a library downloads a file into its cache or starts a program to do so.
"""

from __future__ import annotations

import os
import re
import sys
import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any, Final

from lakeshore.analysis.modules import is_users_module
from lakeshore.base.integrations.facts import Trait
from lakeshore.base.integrations.registry import has_trait, package_of
from lakeshore.ids import NEW_ID_EVENT
from lakeshore.tracking import accesses
from lakeshore.tracking.accesses import Access

RUNS_PROGRAM: Final = "runs a program"
SENDS: Final = "sends data over the network"
_WRITING_METHODS: Final = (b"POST", b"PUT", b"PATCH", b"DELETE")
_LOADS: Final = re.compile(r"download|fetch|retrieve|cache|^load|^read|from_pretrained")
_SAVES: Final = re.compile(r"save|dump|write|export|^to_")
_HARMLESS: Final = re.compile(r"(echo|ls|cat|head|tail|wc|du)\b[^;&|>`(\n]*|mkdir -p[^;&|>`(\n]*")
_PROBING: Final = frozenset({"platform", "ctypes", "multiprocessing", "uuid"})
"""Standard modules that start programs for their own needs."""
_FOR_THE_CALLER: Final = sys.stdlib_module_names | {"pexpect", "IPython", "ipykernel", "lakeshore"}


class Outside:
    """Listens to one statement, and calls `on_effect` with a phrase before each effect."""

    def __init__(self, on_effect: Callable[[str], object], *folders: str) -> None:
        self._on_effect = on_effect
        self._folders = tuple(folder.rstrip(os.sep) + os.sep for folder in folders)
        self._temporary: set[Path] = set()
        self._other_threads = set(threading.enumerate()) - {threading.current_thread()}

    def _is_own(self) -> bool:
        is_other = threading.current_thread() in self._other_threads or accesses.is_in_background()
        return not is_other and not accesses.is_importing()

    def on_access(self, access: Access, path: str) -> None:
        """Examine a change of a file. This is the listener for `accesses.watching`."""
        if access not in ("write", "append", "remove", "mkdir"):
            return
        if f"{path}{os.sep}".startswith(self._folders):
            return
        if self._temporary and not self._temporary.isdisjoint((Path(path), *Path(path).parents)):
            return
        frames = _library_frames()
        if any(_package(frame) == "tempfile" for frame in frames):
            if not Path(path).is_dir():
                self._temporary.add(Path(path))
            return
        if access == "mkdir" or not self._is_own() or _is_loading(frames):
            return
        if _is_direct(frames) or any(_SAVES.search(frame.f_code.co_name) for frame in frames[-3:]):
            self._on_effect(f"changes {path}")

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Examine a program or a request. This is the listener for `accesses.watching_events`."""
        if event not in (*accesses.COMMANDS, NEW_ID_EVENT, "socket.connect", "http.client.send"):
            return
        if not self._is_own():
            return
        frames = _library_frames()
        if any(has_trait(_package(frame), Trait.TRACKS_RUNS) for frame in frames):
            self._on_effect(SENDS)
        elif event == NEW_ID_EVENT:
            self._on_effect("submits a job")
        elif event in accesses.COMMANDS:
            command = accesses.texts_of(arguments[accesses.COMMANDS[event]])
            line = command[-1] if command[1:2] == ["-c"] else " ".join(command)
            if _is_direct(frames) and _PROBING.isdisjoint(map(_package, frames)) and not is_harmless(line):
                self._on_effect(RUNS_PROGRAM)
        elif not _is_loading(frames) and _is_sending(event, arguments[1], frames):
            self._on_effect(SENDS)


def is_harmless(command: str) -> bool:
    """Return whether a shell command only shows something or makes sure that a directory exists."""
    return bool(_HARMLESS.fullmatch(command.strip()))


def _package(frame: FrameType) -> str:
    return package_of(frame.f_globals.get("__name__"))


def _library_frames() -> list[FrameType]:
    """Return the frames of libraries that the user's code has called, the innermost first."""
    frames = []
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if _package(frame) == "lakeshore":
            continue
        if is_users_module(frame.f_globals.get("__name__")):
            break
        frames.append(frame)
    return frames


def _is_direct(frames: list[FrameType]) -> bool:
    return all(_package(frame) in _FOR_THE_CALLER for frame in frames)


def _is_loading(frames: list[FrameType]) -> bool:
    return any(_LOADS.search(frame.f_code.co_name) for frame in frames)


def _is_sending(event: str, subject: object, frames: list[FrameType]) -> bool:
    """Return False if the data or the address of an event belongs to a request that only reads."""
    if event == "http.client.send":
        return isinstance(subject, bytes) and subject[:7].partition(b" ")[0] in _WRITING_METHODS
    if not isinstance(subject, tuple):  # a local socket, as between the processes of a pool
        return False
    for frame in frames:  # HTTP libraries agree on these names
        method = frame.f_locals.get("method") or getattr(frame.f_locals.get("request"), "method", None)
        if isinstance(method, (str, bytes)):
            return os.fsencode(method).upper() in _WRITING_METHODS
    return True
