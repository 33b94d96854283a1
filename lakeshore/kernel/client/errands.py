"""Run blocking work, such as ssh, in threads whose prompts and printed progress appear in a cell."""

from __future__ import annotations

import asyncio
import io
import threading
from collections.abc import Callable
from typing import Any, TextIO, TypeVar

from lakeshore.kernel.client.front_end import FrontEnd

T = TypeVar("T")


async def errand(front: FrontEnd, function: Callable[..., T], *arguments: Any) -> T:
    """Call a function in another thread. If a cell is waiting, ssh may ask for a password there."""
    loop = asyncio.get_running_loop()
    can_ask = front.prompting_cell() is not None

    def ask(prompt: str, is_secret: bool) -> str:
        return asyncio.run_coroutine_threadsafe(front.ask(prompt, is_secret), loop).result()

    def call() -> T:
        from lakeshore.planes.ssh import prompts

        prompts.asker.set(ask if can_ask else None)
        return function(*arguments)

    return await asyncio.to_thread(call)


class ErrandOutput(io.TextIOBase):
    """Replaces `sys.stderr`. What other threads print goes to the waiting cell, or else to Jupyter's log."""

    def __init__(self, front: FrontEnd, log: TextIO) -> None:
        self._front = front
        self._log = log
        self._loop = asyncio.get_running_loop()

    def write(self, text: str) -> int:
        """Show a text. One that starts with a carriage return replaces the previous such text."""
        if threading.current_thread() is threading.main_thread():
            return self._log.write(text)
        self._loop.call_soon_threadsafe(self._show, text)
        return len(text)

    def _show(self, text: str) -> None:
        if text.startswith("\r"):
            self._front.show_progress(text.strip().removeprefix("lakeshore: "))
        elif text.strip() and not self._front.say(text.rstrip()):
            self._log.write(text)
