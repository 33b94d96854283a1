"""What integrations add to an undo."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from lakeshore.base.integrations.features import Feature

Revoke = Callable[[], object]
GUARDS: Final = Feature[Callable[[list[Any]], list[Revoke]]]("saving")
"""A function that makes the existing autograd graphs of a library fail at the tensors among some objects."""
FROZEN: Final = Feature[bool]("saving")
"""The classes of data that cannot be changed, although it has no hash."""
WRITTEN_THROUGH: Final = Feature[Callable[[Any], list[Any]]]("saving")
"""By class, a function that returns the arrays through which a write to a table reaches its views."""
