"""The integration of pandas."""

from lakeshore.base.integrations.facts import EVERYWHERE, OF_TABLES, Integration, Role, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.PICKLES_CHEAPLY, Trait.ALWAYS_LOADS, Trait.INDEXES_CHEAPLY},
    classes={Role.TABLE: "pandas:DataFrame", Role.COLUMN: "pandas:Series"},
    untracked=r"pandas\.options",
    carried_calls=r".*set_option",
    resumable_calls=r".*",
    read_only={EVERYWHERE: OF_TABLES},
)
