"""The integration of polars."""

from lakeshore.integrations.base import Integration, Role, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.ALWAYS_LOADS},
    classes={Role.TABLE: "polars:DataFrame", Role.COLUMN: "polars:Series"},
)
