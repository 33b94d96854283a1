"""The integration of JAX."""

from lakeshore.base.integrations.facts import EVERYWHERE, OF_ARRAYS, Integration, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.USES_GPUS},
    carried_calls=r"jax\.(_src\.)?config\.",
    read_only={EVERYWHERE: OF_ARRAYS},
)
