"""The integration of SciPy."""

from lakeshore.integrations.base import Integration, Trait

INTEGRATION = Integration(traits={Trait.HAS_SHAPES, Trait.PICKLES_CHEAPLY, Trait.ALWAYS_LOADS})
