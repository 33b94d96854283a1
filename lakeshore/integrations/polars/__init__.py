"""The integration of polars."""

from lakeshore.base.integrations.facts import EVERYWHERE, OF_TABLES, Integration, Role, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.ALWAYS_LOADS},
    classes={Role.TABLE: "polars:DataFrame", Role.COLUMN: "polars:Series"},
    carried_calls=r".*(Config|set_random_seed|string_cache)",
    read_only={EVERYWHERE: OF_TABLES},
)
