"""How an integration says that two different values of a setting are both the library's default."""

from collections.abc import Callable
from typing import Any, Final

from lakeshore.base.integrations.features import Feature

ALIKE: Final = Feature[Callable[[str, Any, Any], bool]]("settings")
"""Takes a setting's name and two values. If it returns True, a job on a thread gives no note about them."""
