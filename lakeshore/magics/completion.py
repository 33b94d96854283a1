"""Tab completion for the magics: subcommands, flags, queue names and job ids."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any

from IPython.core import completer as ipython_completer

from lakeshore.errors import LakeshoreError
from lakeshore.magics.command_table import COMMANDS
from lakeshore.magics.commands import CELL_COMMANDS, first_argument, flags
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane

_LINE = re.compile(r"^\s*(?:[\w.,\s]+=\s*)?%lakeshore(\s+.*)?$")
_CELL = re.compile(r"^%%lakeshore(\s+.*)?$")
_REF_FLAGS = frozenset({"--after", "--after-any", "--attach"})
_IDS = 50
_HAS_CONTEXTS = hasattr(ipython_completer, "context_matcher")  # IPython 8.6 and later; Colab has 7


def matcher(shell: Any, plane: Callable[[], Plane]) -> Any:
    """Return an IPython matcher for the magics, to be added to `matchers_of(shell)`.

    The matcher offers subcommands, flags, queue names and job ids. `plane` returns the current plane.
    """
    if not _HAS_CONTEXTS:

        def match_line(line: str) -> list[str]:
            word, texts = _complete(shell.Completer.text_until_cursor, plane)
            # IPython 7 replaces only the end of a word that contains a delimiter such as `:`.
            n_kept = len(word) - len(shell.Completer.splitter.split_line(word))
            return sorted(text[n_kept:] for text in texts or [])

        return match_line

    @ipython_completer.context_matcher()  # type: ignore[untyped-decorator]
    def match_context(context: Any) -> dict[str, Any]:
        word, texts = _complete(context.text_until_cursor, plane, is_first_line=context.cursor_line == 0)
        if texts is None:
            return {"completions": []}
        completions = [ipython_completer.SimpleCompletion(text=text, type="lakeshore") for text in texts]
        return {"completions": completions, "matched_fragment": word, "suppress": True}

    return match_context


def matchers_of(shell: Any) -> list[Any]:
    """Return the shell's list of the matchers that can suppress all other completions.

    A shell with another kind of completer gets a list that nothing reads, and so has no completions of ours.
    """
    name = "custom_matchers" if _HAS_CONTEXTS else "magic_arg_matchers"
    matchers = getattr(getattr(shell, "Completer", None), name, None)
    return matchers if isinstance(matchers, list) else []


def _complete(
    before: str, plane: Callable[[], Plane], *, is_first_line: bool = True
) -> tuple[str, list[str] | None]:
    """Return the word before the cursor and its completions, which are None outside a lakeshore magic."""
    pattern = _CELL if is_first_line and before.startswith("%%") else _LINE
    match = pattern.match(before)
    if match is None or match[1] is None:
        return "", None
    words = match[1].split()
    word = "" if match[1][-1].isspace() else words.pop()
    candidates = _candidates(words, word, plane, cell=pattern is _CELL)
    return word, [text for text in candidates if text.startswith(word)]


def _actions_of(command: str) -> list[str]:
    first = first_argument([command]) if command in COMMANDS else None
    return [] if first is None else list(first.choices or ())


def _candidates(words: list[str], word: str, plane: Callable[[], Plane], *, cell: bool) -> Iterable[str]:
    if not words:
        return CELL_COMMANDS if cell else [name for name in COMMANDS if name not in CELL_COMMANDS]
    command = words[0]
    if command not in COMMANDS:
        return []
    if word.startswith("-"):
        return flags(command)
    if words == ["help"]:
        return list(COMMANDS)
    if command == "help":
        return _actions_of(words[1]) if len(words) == 2 else []
    if len(words) == 1 and (actions := _actions_of(command)):  # such as the `start` of `worker start`
        return actions
    first = first_argument(words)
    kind = None if first is None else first.dest
    try:
        if command == "schedules":
            return [schedule.name for schedule in capabilities(plane()).schedules()]
        if words[-1] == "--queue" or (kind == "queue" and words[-1] not in _REF_FLAGS):
            return sorted(plane().queues())
        if kind in ("ref", "refs") or words[-1] in _REF_FLAGS:
            return [row["id"] for row in plane().invocations(limit=_IDS)]
    except LakeshoreError:  # completion must not raise if the plane is unavailable
        pass
    return []
