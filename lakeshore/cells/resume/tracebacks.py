"""Remove the frames that saving a cell adds from the tracebacks that a shell shows."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import Any, Final

_WRAPPERS: Final = (
    "lakeshore.base.integrations.",
    "lakeshore.base.patching",
    "lakeshore.cells.resume.",
    "lakeshore.integrations.",
    "lakeshore.kernel.saving.",
    "lakeshore.tracking.",
    "lakeshore.worker.cancel",
    "lakeshore.worker.child",
)


def without_wrappers(get_exc_info: Callable[..., Any], *args: Any) -> Any:
    """Return the error to show and to debug, without the frames that a plain kernel would not have."""
    kind, error, first = get_exc_info(*args)
    _unlink_wrappers(first)
    waiting = [error]
    seen = set()
    while waiting:
        each = waiting.pop()
        if isinstance(each, BaseException) and id(each) not in seen:
            seen.add(id(each))
            _unlink_wrappers(each.__traceback__)
            waiting += [each.__cause__, each.__context__]
            waiting += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
    return kind, error, first


def _unlink_wrappers(entry: TracebackType | None) -> None:
    while entry is not None and entry.tb_next is not None:
        if str(entry.tb_next.tb_frame.f_globals.get("__name__")).startswith(_WRAPPERS):
            entry.tb_next = entry.tb_next.tb_next
        else:
            entry = entry.tb_next
