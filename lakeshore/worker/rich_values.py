"""Display the results and yielded values that a panel cannot draw itself, because they are large or pickled.

Only the jobs of ``%%lakeshore submit`` do so. They have a panel, and their origin records variables. A log
item has the key ``result`` if it shows the result, and ``item`` and ``step`` if it shows a yielded item.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any, Final

from lakeshore import wire
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.worker import display
from lakeshore.worker.display import is_rich, rich_items, step_caption
from lakeshore.worker.output import Sink

TABLE_ID: Final = "lakeshore-result"
"""The id of the display with the first rows of a returned table."""
_PAUSE: Final = 20.0
"""After formatting an item that is not an image, wait for this multiple of the time that it took."""


def has_panel(job: wire.Envelope) -> bool:
    """Return whether a job is one of ``%%lakeshore submit``. A `run` cell displays its own value."""
    origin = job.cfg.get("origin")
    return isinstance(origin, dict) and "variables" in origin


def show_result(sink: Sink, value: Any, packed: bytes | None = None, *, is_swept: bool = False) -> None:
    """Display a result as a cell would, unless a panel can unpack it from `packed`."""
    with suppress(Exception):  # formatting runs the user's code, and the result matters more
        if not is_rich(value) or (is_swept and _is_estimator(value)):
            return
        if packed is not None and len(packed) <= display.IMAGE_LIMIT and is_rich(wire.unpack(packed)):
            return
        if registry.has_role(type(value), Role.TABLE):
            head = value.head(10)
            caption = f"result: {len(head)} of {len(value):,} rows"
            html = f"<p>{caption}</p>{head._repr_html_()}"
            sink.display(display.bounded({"text/plain": f"{caption}\n{head!r}", "text/html": html}), TABLE_ID)
            return
        item = _item_for(value)
        if item is not None:
            sink.output({**item, "result": True})


class YieldedItems:
    """Displays the rich items of the values that one job has had to pickle.

    A panel offers every image of a key, but shows only the latest version of any other item. Those versions
    are therefore skipped while the job yields them quickly.
    """

    def __init__(self, sink: Sink) -> None:
        self._sink = sink
        self._due_at: dict[str, float] = {}
        self._skipped: dict[str, Any] = {}

    def show(self, value: Any) -> None:
        """Display a yielded value if it is rich, or else its rich items."""
        with suppress(Exception):  # as in `show_result`
            for key, item in rich_items(value):
                if _is_estimator(item):
                    continue
                if time.monotonic() < self._due_at.get(key, 0.0):
                    self._skipped[key] = item
                else:
                    self._show_item(key, item, step_caption(value))

    def finish(self) -> None:
        """Display the latest version of each item that was skipped."""
        with suppress(Exception):  # as in `show_result`
            for key, item in list(self._skipped.items()):
                self._show_item(key, item)

    def _show_item(self, key: str, value: Any, step: str = "") -> None:
        self._skipped.pop(key, None)
        began = time.monotonic()
        item = _item_for(value)
        if item is None:
            return
        if not any(mime.startswith("image/") for mime in item["display"]):
            now = time.monotonic()
            self._due_at[key] = now + _PAUSE * (now - began)
            item["id"] = f"lakeshore-item-{key}"
        self._sink.output({**item, "item": key, "step": step})


def _item_for(value: Any) -> dict[str, Any] | None:
    """Return the log item for a value, or None if the value only has a text form, or has displayed itself."""
    data, metadata = display.formatted(value)
    if data.keys() <= {"text/plain"}:
        return None
    return display.log_item(data, metadata=metadata)


def _is_estimator(value: Any) -> bool:
    """Return whether a value is an estimator. Drawing its diagram takes longer than many fits do."""
    return hasattr(type(value), "get_params")
