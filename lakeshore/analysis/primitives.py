"""The built-in types whose values need no inspection. Compare with `type(value)`, since subclasses differ."""

from __future__ import annotations

import builtins
from typing import Any, Final

ATOMS: Final[frozenset[type]] = frozenset({type(None), bool, int, float, complex, str, bytes})
"""Types whose values have no parts and never change."""

PLAIN_TYPES: Final[frozenset[type]] = ATOMS | {tuple, list, dict, set}
"""`ATOMS` and the containers that have a literal. Their methods are Python's own, whatever they contain."""


FROZEN_DICT: Final[tuple[Any, ...]] = (builtins.frozendict,) if hasattr(builtins, "frozendict") else ()
"""The type `frozendict`, which Python has since 3.15. The tuple is empty on older ones."""

SENTINEL: Final[tuple[Any, ...]] = (builtins.sentinel,) if hasattr(builtins, "sentinel") else ()
"""The type `sentinel`, likewise."""
