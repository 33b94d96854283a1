"""The built-in types that only some supported Pythons have. Each tuple is empty on the others."""

from __future__ import annotations

import builtins
from typing import Any, Final

FROZEN_DICT: Final[tuple[Any, ...]] = (builtins.frozendict,) if hasattr(builtins, "frozendict") else ()
"""The type `frozendict`, which Python has since 3.15."""

SENTINEL: Final[tuple[Any, ...]] = (builtins.sentinel,) if hasattr(builtins, "sentinel") else ()
"""The type `sentinel`, likewise."""
