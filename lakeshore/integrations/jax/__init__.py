"""The integration of JAX."""

from lakeshore.integrations.base import Integration, Trait
from lakeshore.integrations.method_names import EVERYWHERE, OF_ARRAYS

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.USES_GPUS},
    carried_calls=r"jax\.(_src\.)?config\.",
    read_only={EVERYWHERE: OF_ARRAYS},
)
