"""The integration of SciPy."""

from lakeshore.integrations.base import EVERYWHERE, OF_TABLES, Integration, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.PICKLES_CHEAPLY, Trait.ALWAYS_LOADS}, read_only={EVERYWHERE: OF_TABLES}
)
