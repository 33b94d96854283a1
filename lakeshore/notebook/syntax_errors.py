"""Display the syntax errors of a submitted cell."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from typing import Any

from lakeshore.base.patching import Patches, tolerating

_patches = Patches()


def show_syntax_error(shell: Any, error: SyntaxError, *, source: str, number: str) -> None:
    """Make `shell` display a submitted cell's syntax error with the offending line and no stack frames.

    IPython prints every frame above a SyntaxError and has no hook to prevent that, so this function replaces
    `showsyntaxerror` until the error has been displayed.
    """
    lines = source.replace("\r\n", "\n").replace("\r", "\n").split("\n")
    if error.lineno is not None and 0 < error.lineno <= len(lines) and not (error.text or "").strip():
        error.text = lines[error.lineno - 1]
    _, *details = traceback.format_exception_only(error)
    place = f"  Cell In[{number}], line {error.lineno}\n"
    shown = [line.rstrip("\n") for line in (place, *details)]

    def showing_once(original: Callable[..., Any]) -> Callable[..., None]:
        def show(*args: Any, **kwargs: Any) -> None:
            restore_syntax_errors()
            if sys.exc_info()[1] is error:
                with tolerating("shorten the display of a syntax error"):
                    shell._showtraceback(type(error), error, shown)  # private to IPython
                    return
            original(*args, **kwargs)

        return show

    restore_syntax_errors()  # the previous error was never displayed if other code caught it
    _patches.add(lambda: shell, "showsyntaxerror", showing_once)


def restore_syntax_errors() -> None:
    """Give the shell its own `showsyntaxerror` back, or the one that another library has installed."""
    _patches.restore()
