"""The integration of SciPy."""

from lakeshore.integrations.base import Integration, Trait
from lakeshore.integrations.method_names import EVERYWHERE, OF_TABLES

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.PICKLES_CHEAPLY, Trait.ALWAYS_LOADS}, read_only={EVERYWHERE: OF_TABLES}
)
