"""Find the user's code that runs outside of cells: in other threads, in timers and in widgets."""

from __future__ import annotations

import asyncio
import sys
import threading
import traceback
from collections.abc import Iterable, Mapping
from types import FrameType, ModuleType
from typing import Any, Final

from lakeshore.analysis import bytecode
from lakeshore.analysis.modules import is_users_module
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations import libraries
from lakeshore.cells.resume.process.user_code import Code, UserCode, home_of, is_users, layers_of

TIMER: Final = "an asyncio timer"
_OF_THE_KERNEL: Final = ("ipykernel.", "lakeshore.", "zmq.", "asyncio.futures")
"""The modules of the callbacks that are not the user's. The last one wakes a task from `asyncio.sleep`."""


def frames(running: Iterable[object] = ()) -> list[FrameType]:
    """Return the frames of the user's code in other threads, and in the tasks among `running`."""
    ours = {each.ident for each in threading.enumerate() if each.name.startswith("lakeshore-")}
    tops = sys._current_frames()
    del tops[threading.get_ident()]  # this very frame would be in a cycle
    found = [frame for key in tops.keys() - ours for frame, _ in traceback.walk_stack(tops[key])]
    found += [frame for each in running for frame in getattr(each, "get_stack", list)()]
    return [frame for frame in found if is_users_module(frame.f_globals.get("__name__"))]


def variables_of(running: list[FrameType], variables: Mapping[str, Any]) -> set[str]:
    """Return the variables that the code of these frames may change."""
    codes = [each.code for each in UserCode([Code(frame.f_code, frame.f_globals) for frame in running]).codes]
    read = {name for code in codes for name in bytecode.globals_read(code)}
    held = {id(value) for frame in running for value in list(frame.f_locals.values())}
    names = {name for code in codes for name in bytecode.globals_assigned(code)}
    for name, value in variables.items():
        kind = type(value)
        is_data = not (
            kind in ATOMS or issubclass(kind, (type, ModuleType, type(len))) or hasattr(kind, "__get__")
        )
        if is_data and (name in read or id(value) in held):
            names.add(name)
    return names


def timers() -> list[Any]:
    """Return the pending calls of ``call_later`` and ``call_at``. asyncio has no public list of them."""

    def is_kernels(timer: Any) -> bool:
        callbacks = filter(callable, [timer._callback, *timer._args])  # Tornado passes it as an argument
        return any(
            home_of(layer).startswith(_OF_THE_KERNEL) for each in callbacks for layer in layers_of(each)
        )

    loop = asyncio._get_running_loop()
    calls = [*getattr(loop, "_scheduled", ()), *getattr(loop, "_ready", ())]  # the latter are due
    found = (call for call in calls if isinstance(call, asyncio.TimerHandle))
    return [timer for timer in found if not (timer.cancelled() or is_kernels(timer))]


def widgets() -> list[Any]:
    """Return the open widgets. They may have no variables, as after `interact`."""
    module = sys.modules.get("ipywidgets.widgets.widget")
    return list(libraries.attributes_of(module).get("_instances", {}).values())


def has_widget_callbacks() -> bool:
    """Return whether an open widget calls the user's code."""
    for widget in widgets():
        attributes = vars(widget)
        callbacks = [attributes.get("f"), *getattr(attributes.get("_click_handlers"), "callbacks", ())]
        for by_type in attributes.get("_trait_notifiers", {}).values():
            callbacks += by_type.get("change", ())
        if any(map(is_users, filter(callable, callbacks))):
            return True
    return False
