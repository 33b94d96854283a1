"""Find the lines of source from which code was compiled."""

from __future__ import annotations

from types import CodeType


def line_numbers(code: CodeType) -> set[int]:
    """Return the lines of the code's own instructions, without those of the functions that it defines."""
    return {line for _, _, line in code.co_lines() if line}
