"""A button that can act while a cell keeps the kernel busy."""

from __future__ import annotations

from typing import Any
from weakref import WeakValueDictionary

import ipywidgets

_buttons: WeakValueDictionary[str, ImmediateButton] = WeakValueDictionary()


class ImmediateButton(ipywidgets.Button):  # type: ignore[misc]  # ipywidgets has no types
    """A button whose callbacks return at once, and are safe in any thread."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._handled: set[str] = set()
        _buttons[self.model_id] = self

    def _handle_msg(self, message: dict[str, Any]) -> None:
        # The kernel delivers a click again when the cell has ended.
        if message.get("header", {}).get("msg_id") not in self._handled:
            super()._handle_msg(message)


def click_early(model_id: str, message_id: str) -> None:
    """Handle a click before the kernel delivers it, if it is for an `ImmediateButton`."""
    button = _buttons.get(model_id)
    if button is not None and message_id not in button._handled:
        button._handled.add(message_id)
        button.click()
