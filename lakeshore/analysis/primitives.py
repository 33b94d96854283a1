"""The built-in types whose values need no inspection. Compare with `type(value)`, since subclasses differ."""

from __future__ import annotations

from typing import Final

ATOMS: Final[frozenset[type]] = frozenset({type(None), bool, int, float, complex, str, bytes})
"""Types whose values have no parts and never change."""

PLAIN_TYPES: Final[frozenset[type]] = ATOMS | {tuple, list, dict, set}
"""`ATOMS` and the containers that have a literal. Their methods are Python's own, whatever they contain."""
