"""The `hooks` for what a call gets and returns. A process started before an upgrade lacks new ones."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import AbstractContextManager
from typing import Any

from lakeshore.base.hooks import _lazy

apply_surroundings: Callable[[Any, Callable[[str], object], bool, bool], AbstractContextManager[Any]]
apply_surroundings = _lazy("cells.call_settings.job", "applied")
read_surroundings: Callable[[Any, Any, dict[Any, Any], Callable[[], Iterable[str]], Collection[str]], Any]
read_surroundings = _lazy("cells.call_settings.sender", "read")
keeping_generators: Callable[[], AbstractContextManager[None]] = _lazy("cells.generators", "kept")
seeded_states: Callable[[], dict[str, Any]] = _lazy("cells.call_settings.rank_seeds", "seeded_states")
starting_from: Callable[[dict[str, Any], bool], AbstractContextManager[None]]
starting_from = _lazy("cells.call_settings.rank_seeds", "starting_from")
as_variable: Callable[[object, Callable[[type], Any]], object] = _lazy("cells.call_values", "as_variable")
