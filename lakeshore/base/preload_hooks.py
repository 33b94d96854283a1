"""The `hooks` for preloading libraries. A process started before an upgrade lacks new ones."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from lakeshore.base.hooks import _lazy

comes_first: Callable[[str], bool] = _lazy("integrations.preloadable", "comes_first")
draws_numbers: Callable[[str], bool] = _lazy("integrations.preloadable", "draws_numbers")
libraries: Callable[[], Mapping[str, Collection[str]]] = _lazy("integrations.preloadable", "libraries")
variables_for: Callable[[bytes, str | None, bool], Mapping[str, str | None]]
variables_for = _lazy("cells.call_settings.variables", "changes_for")
