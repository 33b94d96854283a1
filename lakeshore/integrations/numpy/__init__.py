"""NumPy's arrays must travel exactly and without needless copies, along with its random state."""

from lakeshore.base.integrations.facts import Integration, Role, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.PICKLES_CHEAPLY, Trait.ALWAYS_LOADS, Trait.INDEXES_CHEAPLY},
    classes={Role.ARRAY: "numpy:ndarray", Role.SCALAR: "numpy:generic", Role.DTYPE: "numpy:dtype"},
    carried_calls=r".*",
    plain_loaders=("np", "numpy"),
)
