"""Find the user's code that runs outside of cells: in other threads, and in the callbacks of widgets."""

from __future__ import annotations

import sys
import threading
import traceback
from collections.abc import Iterable, Mapping
from types import FrameType, ModuleType
from typing import Any

from lakeshore.analysis import bytecode
from lakeshore.analysis.modules import is_users_module
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations import libraries
from lakeshore.cells.resume.process.user_code import Code, UserCode, is_users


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


def has_widget_callbacks() -> bool:
    """Return whether an open widget calls the user's code. It may have no variable, as after `interact`."""
    widgets = libraries.attributes_of(sys.modules.get("ipywidgets.widgets.widget")).get("_instances", {})
    for widget in list(widgets.values()):
        attributes = vars(widget)
        callbacks = [attributes.get("f"), *getattr(attributes.get("_click_handlers"), "callbacks", ())]
        for by_type in attributes.get("_trait_notifiers", {}).values():
            callbacks += by_type.get("change", ())
        if any(map(is_users, filter(callable, callbacks))):
            return True
    return False
