"""Patch IPython's `display` and `clear_output` to write to a job's log."""

from __future__ import annotations

import builtins
import functools
import importlib
import re
import sys
from collections.abc import Callable
from contextvars import ContextVar
from types import ModuleType
from typing import Any, Final

from lakeshore.base.patching import Patches, Wrapper
from lakeshore.worker import display, output

DISPLAY_MODULE: Final = "IPython.display"
OUTPUT_WIDGET_MODULE: Final = "ipywidgets.widgets.widget_output"
_BLANK: Final = re.compile(r"\s*(<pre[^>]*>\s*</pre>)?\s*|Output\(\)|\{.*'model_id': .*\}")
"""Matches the representations of rich's empty displays, and of an output widget with no content yet."""


class Area:
    """Counts a job's displays in one `ipywidgets.Output`. After a clear, each replaces an earlier one."""

    def __init__(self) -> None:
        self.shown = 0


areas: ContextVar[tuple[Area, ...]] = ContextVar("lakeshore_areas", default=())
"""The output widgets whose ``with`` blocks the job is in, outermost first."""


def _area_id() -> str | None:
    """Return the id of the next display in the current output widget, or None outside of one."""
    entered = areas.get()
    if not entered:
        return None
    area = entered[-1]
    area.shown += 1
    return f"output-{id(area)}-{area.shown}"


def patch_shell(patches: Patches, shell: Any) -> None:
    """Redirect what jobs display through a running IPython shell."""
    patches.add(lambda: shell.display_pub, "publish", lambda publish: functools.partial(_publish, publish))
    patches.add(lambda: shell.display_pub, "clear_output", wrap_clear)


def patch_builtins(patches: Patches) -> None:
    """Provide the built-in `display` that notebooks have, in a process without a shell."""
    patches.add(lambda: builtins, "display", lambda _: _BuiltinDisplay(), create=True)


def patch_display(patches: Patches, module: ModuleType) -> None:
    """Redirect what jobs display through `IPython.display`, in a process without a shell."""
    publish = module.publish_display_data
    replacements = {
        "display": (module.display, _Display(module.display, f"{DISPLAY_MODULE}:display")),
        "publish_display_data": (publish, _PublishData(publish, f"{DISPLAY_MODULE}:publish_display_data")),
        "clear_output": (module.clear_output, wrap_clear(module.clear_output)),
    }

    def replace(name: str, found: Any) -> Any:
        original, replacement = replacements[name]
        return replacement if found is original else found

    # The module that defines them depends on the version of IPython.
    for home in {DISPLAY_MODULE, module.display.__module__}:
        for name in replacements:
            patches.add(functools.partial(sys.modules.get, home), name, functools.partial(replace, name))


def disable_display() -> None:
    """Make the replaced `display` permanently call the original, for modules that imported it by name."""
    _Display.is_off = True


def wrap_clear(original: Callable[..., Any]) -> Callable[..., Any]:
    """Return the replacement for a `clear_output` function."""
    return functools.partial(_clear, original)


def _publish(publish: Callable[..., Any], data: Any, metadata: Any = None, *args: Any, **kwargs: Any) -> Any:
    """Replace `publish` of a shell's publisher or, without a shell, `publish_display_data`."""
    sink = output.sink()
    if sink is None:
        return publish(data, metadata, *args, **kwargs)
    if all(_BLANK.fullmatch(str(value)) for value in data.values()):
        return None
    id = (kwargs.get("transient") or {}).get("display_id")
    return sink.display(display.bounded(dict(data)), id or _area_id(), metadata)


def _clear(clear: Callable[..., Any], wait: bool = False, *args: Any, **kwargs: Any) -> Any:
    """Replace `clear_output`. That of another front end may have more parameters."""
    sink = output.sink()
    if sink is None:
        return clear(wait, *args, **kwargs)
    entered = areas.get()
    if entered:
        entered[-1].shown = 0
        return None
    return sink.clear(wait=wait)


def _display_in_job(
    sink: output.Sink, *objs: Any, display_id: Any = None, clear: bool = False, **kwargs: Any
) -> Any:
    if clear:
        sink.clear(wait=True)
    handle = None
    id = None
    if display_id:
        if display_id is True:  # the handle generates an id
            display_id = None
        # The handle's `update` calls the replaced `display`.
        handle = importlib.import_module(DISPLAY_MODULE).DisplayHandle(display_id)
        id = handle.display_id
    if not objs and id is not None:
        objs = ("",)
    for obj in objs:
        if type(obj).__module__ == OUTPUT_WIDGET_MODULE:  # it has no content yet
            continue
        if kwargs.get("raw") and isinstance(obj, dict):
            data, metadata = display.Formatted(display.bounded(dict(obj)), {})
        else:
            data, metadata = display.formatted(obj)
        if data:
            sink.display(data, id or _area_id(), metadata | (kwargs.get("metadata") or {}))
    return handle


class _Display(Wrapper):
    """Replaces `IPython.display.display`.

    It has `__wrapped__`, so that code that reads its source or sends it to a worker finds the original.
    """

    is_off = False

    def __call__(self, *objs: Any, **kwargs: Any) -> Any:
        sink = None if self.is_off else output.sink()
        if sink is None:
            return self.__wrapped__(*objs, **kwargs)
        return _display_in_job(sink, *objs, **kwargs)


class _PublishData(Wrapper):
    """Replaces `IPython.display.publish_display_data`, which would start a shell. Bokeh uses it."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if _Display.is_off:
            return self.__wrapped__(*args, **kwargs)
        return _publish(self.__wrapped__, *args, **kwargs)


class _BuiltinDisplay:
    """A substitute for a notebook's built-in `display`, in a process without a shell."""

    def __reduce__(self) -> tuple[Any, ...]:
        # A result may have the built-ins of a script, as that of `runpy.run_path` does.
        return getattr, (builtins, "display", None)

    def __call__(self, *objs: Any, **kwargs: Any) -> Any:
        sink = output.sink()
        if sink is not None:
            return _display_in_job(sink, *objs, **kwargs)
        module = sys.modules.get(DISPLAY_MODULE)
        if module is None:
            print(*objs)  # noqa: T201 - this is the display of a process without IPython
            return None
        return module.display(*objs, **kwargs)
