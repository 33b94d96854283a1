"""How an integration adapts one of its `SETTINGS` to submitted calls."""

from typing import Final

from lakeshore.base.integrations.features import Feature
from lakeshore.cells.settings.base import Setting

IN_CALLS: Final = Feature[Setting]("settings")
"""Replacements for settings of which a part only suits cells. Each has the name of its setting."""
PER_THREAD: Final = Feature[Setting]("settings")
"""The parts that each thread has for itself. `put` takes the whole value, or what `get` has returned."""
