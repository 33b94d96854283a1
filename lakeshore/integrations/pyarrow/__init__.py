"""The integration of PyArrow."""

from lakeshore.integrations.base import Integration, Trait
from lakeshore.integrations.method_names import EVERYWHERE, OF_TABLES

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.ALWAYS_LOADS}, resumable_calls=r".*", read_only={EVERYWHERE: OF_TABLES}
)
