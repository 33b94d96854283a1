"""Read where the threads of this process are, without stopping them. No value of the job is read."""

from __future__ import annotations

import gc
import linecache
import operator
import os
import sys
import threading
from collections.abc import Iterator, Sequence
from itertools import groupby, islice
from pathlib import Path
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import Final

from lakeshore import version
from lakeshore.metrics.stacks import UNKNOWN, Place, Section

MOST_THREADS: Final = 4
MOST_CALLS: Final = 20
LONGEST_TEXT: Final = 160
_OUTER_CALLS: Final = 5
"""How many of `MOST_CALLS` are taken from the outer end of a deep stack."""
_INNER_LIBRARY_CALLS: Final = 3
_MOST_AWAITS: Final = 200
_PACKAGE: Final = str(Path(version.__file__).parent) + os.sep
_STANDARD: Final = str(Path(os.__file__).parent) + os.sep
_INSTALLED: Final = (f"{os.sep}site-packages{os.sep}", f"{os.sep}dist-packages{os.sep}")
_EXECUTE: Final = str(Path(_PACKAGE, "worker", "execute.py"))
_BODY: Final = str(Path(_PACKAGE, "functions", "body.py"))
_CALLERS: Final = (_BODY, str(Path(_PACKAGE, "functions", "event_loop.py")), "<call>")
"""The ends of the names of the files that call a job function."""
_DRIVERS: Final = {"run_generator": "generator", "_in_loop": "body"}
"""The functions of `_BODY` that run a generator or a coroutine, and their variables for it."""
_ADAPTERS: Final = ("async_generator_asend", "coroutine_wrapper")


def sample(thread: int, *, with_others: bool) -> list[Section]:
    """Return the stack of a job's thread and, if `with_others`, of other threads that run the user's code."""
    tops = _top_frames()
    del tops[threading.get_ident()]  # this very frame would be in a cycle
    frames = _outermost_first(tops.pop(thread, None))
    own = [*map(_place_of, frames)]
    waiting = [*map(_place_of, _suspended(frames))]
    if waiting:  # the thread is in the event loop, or is storing a yielded value
        own = [Place(_BODY, 0, ""), *waiting]
    others = [[*map(_place_of, _outermost_first(top))] for top in tops.values()] if with_others else []
    return sections_of(own, others)


def _top_frames() -> dict[int, FrameType]:
    if sys.version_info >= (3, 11, 9) or not gc.isenabled():
        return sys._current_frames()
    # A collection within this call can deadlock (CPython's issue 106883). No other thread runs in between.
    _, tops, _ = map(operator.call, (gc.disable, sys._current_frames, gc.enable))
    return tops  # type: ignore[return-value]


def _outermost_first(frame: FrameType | None) -> list[FrameType]:
    frames = []
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames[::-1]


def _suspended(frames: list[FrameType]) -> list[FrameType]:
    """Return the frames of the job's generator or coroutine, unless it is running."""
    for frame in frames:
        code = frame.f_code
        if code.co_filename == _BODY and code.co_name in _DRIVERS:
            driven = frame.f_locals.get(_DRIVERS[code.co_name])
            return list(islice(_awaited(driven), _MOST_AWAITS))
    return []


def _awaited(link: object) -> Iterator[FrameType]:
    while True:
        if type(link) is GeneratorType and not link.gi_running:
            frame, link = link.gi_frame, link.gi_yieldfrom
        elif type(link) is CoroutineType and not link.cr_running:
            frame, link = link.cr_frame, link.cr_await
        elif type(link) is AsyncGeneratorType:
            frame, link = link.ag_frame, link.ag_await
        elif type(link).__name__ in _ADAPTERS:
            frame, link = None, _adapted_by(link)
        else:
            return
        if frame is not None:
            yield frame


def _adapted_by(adapter: object) -> object:
    """Return the generator or the coroutine that an adapter runs. It has no attribute for that."""
    parts = gc.get_referents(adapter)
    return parts[0] if parts else None


def _place_of(frame: FrameType) -> Place:
    """Describe a frame. No file is opened, since that would count as an input of the job."""
    file = frame.f_code.co_filename
    line = frame.f_lineno or 0
    entry = linecache.cache.get(file, ())
    lines = entry[2] if len(entry) == 4 and entry[1] is None else []  # the cached text of a file may be old
    text = lines[line - 1].strip() if 0 < line <= len(lines) else ""
    return Place(file, line, frame.f_code.co_name, text[: 2 * LONGEST_TEXT])


def sections_of(own: Sequence[Place], others: Sequence[Sequence[Place]]) -> list[Section]:
    """Return what a user wants to see of the complete stacks of the job's thread and of other threads."""
    outside = max((n for n, place in enumerate(own) if place.file == _EXECUTE), default=0)
    own = own[outside:]
    calls = _from_users_code(own) or _from_function(own)
    sections = [Section("", _shortened(calls))]
    of_others = {_shortened(_from_users_code(places)) for places in others} - {()}
    sections += [Section("another thread", places) for places in sorted(of_others)]
    return sections[:MOST_THREADS]


def is_users(place: Place) -> bool:
    """Return whether a line is in a notebook, or in a module that is not installed."""
    file = place.file
    if file.startswith("<"):
        return file.startswith(("<lakeshore ", "<ipython-input-"))
    return bool(file) and not (file.startswith((_PACKAGE, _STANDARD)) or any(x in file for x in _INSTALLED))


def _is_hidden(place: Place) -> bool:
    return place.file.startswith((_PACKAGE, "<frozen importlib"))


def _from_users_code(places: Sequence[Place]) -> Sequence[Place]:
    first = next((n for n, place in enumerate(places) if is_users(place)), len(places))
    return places[first:]


def _from_function(places: Sequence[Place]) -> Sequence[Place]:
    """Return the calls of a job function that is installed, or nothing while lakeshore's own code runs."""
    for n in reversed(range(1, len(places))):
        caller = places[n - 1].file
        if caller.startswith(_PACKAGE) and caller.endswith(_CALLERS) and not _is_hidden(places[n]):
            return places[n:]
    return ()


def _shortened(places: Sequence[Place]) -> tuple[Place, ...]:
    """Keep the user's calls, the first call into each library, and the innermost calls."""
    shown = [place for place in places if not _is_hidden(place)]
    runs = [(is_own, list(run)) for is_own, run in groupby(shown, is_users)]
    kept: list[Place] = []
    for n, (is_own, run) in enumerate(runs, 1):
        if is_own:
            kept += run
        elif n < len(runs):
            kept.append(run[0])
        elif len(run) <= _INNER_LIBRARY_CALLS + 2:
            kept += run
        else:
            kept += [run[0], UNKNOWN, *run[-_INNER_LIBRARY_CALLS:]]
    if len(kept) > MOST_CALLS:
        kept[_OUTER_CALLS : _OUTER_CALLS - MOST_CALLS + 1] = [UNKNOWN]
    return tuple(kept)
