"""The integration of PyArrow."""

from lakeshore.base.integrations.facts import EVERYWHERE, OF_TABLES, Integration, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.ALWAYS_LOADS}, resumable_calls=r".*", read_only={EVERYWHERE: OF_TABLES}
)
