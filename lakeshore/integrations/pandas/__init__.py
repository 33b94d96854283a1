"""The tables of pandas must travel exactly and without needless copies, along with its options."""

from lakeshore.base.integrations.facts import Integration, Role, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.PICKLES_CHEAPLY, Trait.ALWAYS_LOADS, Trait.INDEXES_CHEAPLY},
    classes={Role.TABLE: "pandas:DataFrame", Role.COLUMN: "pandas:Series"},
    untracked=r"pandas\.options",
    carried_calls=r".*set_option",
    resumable_calls=r".*",
)
