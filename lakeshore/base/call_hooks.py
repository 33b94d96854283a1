"""The `hooks` for the surroundings of a call. A process that was started before an upgrade lacks new ones."""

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
