"""The integration of NumPy."""

from lakeshore.integrations.base import Integration, Role, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.PICKLES_CHEAPLY, Trait.ALWAYS_LOADS},
    classes={Role.ARRAY: "numpy:ndarray", Role.SCALAR: "numpy:generic", Role.DTYPE: "numpy:dtype"},
)
