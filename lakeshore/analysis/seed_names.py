"""Tells from its name whether a function may set the state of a random generator."""

import re
from typing import Final

SEEDS: Final = re.compile(r"[Ss]eed|set_?state")
"""A part of the name of such a function."""
