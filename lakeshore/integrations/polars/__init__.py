"""The tables of polars must travel exactly and in little memory, along with its configuration."""

from lakeshore.base.integrations.facts import Integration, Role, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.ALWAYS_LOADS},
    classes={Role.TABLE: "polars:DataFrame", Role.COLUMN: "polars:Series"},
    carried_calls=r".*(Config|set_random_seed|string_cache)",
)
