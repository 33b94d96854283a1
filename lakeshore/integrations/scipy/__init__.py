"""The integration of SciPy."""

from lakeshore.base.integrations.facts import EVERYWHERE, OF_TABLES, Integration, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.PICKLES_CHEAPLY, Trait.ALWAYS_LOADS}, read_only={EVERYWHERE: OF_TABLES}
)
