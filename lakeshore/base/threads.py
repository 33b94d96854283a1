"""Do periodic work beside a block of code, without leaving a thread behind when the block fails."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator


@contextlib.contextmanager
def in_background(work: Callable[[threading.Event], object], name: str) -> Iterator[None]:
    """Run `work` in a thread. After the block, set the event that it was given, and wait for it to return."""
    is_done = threading.Event()
    thread = threading.Thread(target=work, args=(is_done,), name=name, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
