"""Find the lines of source from which code was compiled."""

from __future__ import annotations
