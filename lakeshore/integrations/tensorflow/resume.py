"""Say that a resumed cell lacks the random state of TensorFlow."""

import sys

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.resume.features import SUPPORT, Support

_CONTEXT = "tensorflow.python.eager.context"
_NEEDS = Needs("tell whether a seed is set", [f"{_CONTEXT}:global_seed"])


def _random_state() -> str | None:
    if sys.modules[_CONTEXT].global_seed() is None:  # no two runs are equal anyway
        return None
    return "TensorFlow's operations keep random states that cannot be saved, so they will differ"


SUPPORT.add(_CONTEXT, Support(caveat=_random_state), _NEEDS)
