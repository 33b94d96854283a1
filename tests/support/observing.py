"""The modes in which a kernel observes its cells. A kernel without a saved notebook observes everything."""

import pytest

from support.long_form import LONG

OBSERVED = ("submit", "all")
"""The values of LAKESHORE_OBSERVE."""
HAS_HOOK = "__import__('sys').modules['lakeshore.tracking.accesses'].has_hook()"
"""An expression that tells whether a kernel has installed the audit hook."""


def in_modes(**ordinary):
    """Return the parameters ``(name, mode)`` for a fixture, given the mode of each name in the ordinary run.

    The long form adds the other modes, whose ids have the mode as a suffix.
    """
    return [
        pytest.param((name, mode), id=name if mode == usual else f"{name}-{mode}")
        for name, usual in ordinary.items()
        for mode in OBSERVED
        if LONG or mode == usual
    ]
