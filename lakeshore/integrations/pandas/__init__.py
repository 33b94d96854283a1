"""The integration of pandas."""

from lakeshore.integrations.base import Integration, Role, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.PICKLES_CHEAPLY, Trait.ALWAYS_LOADS},
    classes={Role.TABLE: "pandas:DataFrame", Role.COLUMN: "pandas:Series"},
)
