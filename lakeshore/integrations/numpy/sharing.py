"""The code that uses NumPy's global generator."""

from typing import Final

from lakeshore.analysis.mentions import Mentions
from lakeshore.cells.shared_state import SHARED_STATES, global_generator

_DIRECT: Final = r"numpy\.random\.(mtrand\.)?(?!default_rng|get_)[a-z]\w*$"
_BY_DEFAULT: Final = (
    r"sklearn\..*\.(train_test_split|shuffle|resample)$|sklearn\.datasets\..*make_"
    r"|sklearn\..*(Random|Shuffle|Tree|Boost|Bagging|KMeans|MLP|SGD|TSNE)\w*(\(\)(\.fit\w*|\.split)?)?$"
)
"""The functions that use the global generator unless they are given a ``random_state``."""


def _may_draw(code: Mentions) -> bool:
    if code.matches(_DIRECT):
        return True
    if "random_state" in code.words:
        return False
    samples_table = "sample" in code.words and code.matches(r"pandas\.")
    return samples_table or "rvs" in code.words or code.matches(_BY_DEFAULT)


SHARED_STATES.add("numpy.random", global_generator("numpy.random", _may_draw))
