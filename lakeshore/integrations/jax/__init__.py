"""The integration of JAX."""

from lakeshore.integrations.base import Integration, Trait

INTEGRATION = Integration(traits={Trait.HAS_SHAPES, Trait.USES_GPUS})
