"""The integration of NumPy."""

from lakeshore.base.integrations.facts import EVERYWHERE, OF_ARRAYS, Integration, Role, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.PICKLES_CHEAPLY, Trait.ALWAYS_LOADS, Trait.INDEXES_CHEAPLY},
    classes={Role.ARRAY: "numpy:ndarray", Role.SCALAR: "numpy:generic", Role.DTYPE: "numpy:dtype"},
    carried_calls=r".*",
    read_only={EVERYWHERE: OF_ARRAYS},
    plain_loaders=("np", "numpy"),
)
