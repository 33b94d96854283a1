"""How an integration adapts one of its `SETTINGS` to submitted calls."""

from collections.abc import Callable
from typing import Any, Final

from lakeshore.base.integrations.features import Feature
from lakeshore.cells.settings.base import Setting

IN_CALLS: Final = Feature[Setting]("settings")
"""Replacements for settings of which a part only suits cells. Each has the name of its setting."""
PER_THREAD: Final = Feature[Setting]("settings")
"""The parts that each thread has for itself. `put` takes the whole value, or what `get` has returned."""
ALIKE: Final = Feature[Callable[[str, Any, Any], bool]]("settings")
"""Takes a setting's name and two values. If it returns True, a job on a thread gives no note about them."""
