"""What `%lakeshore status`, `release` and `disconnect` do and say about the variables that workers hold."""

from __future__ import annotations

from typing import Any


def release(shell: Any, queue: str | None) -> list[str]:
    """Free the variables that the workers of a queue, or of all queues, hold. Return the lines to print."""
    return []


def status_lines(shell: Any) -> list[str]:
    """Return the lines that say which variables are held where."""
    return []


def disconnect_lines(shell: Any) -> list[str]:
    """Return the lines that say which variables are still on the host."""
    return []
