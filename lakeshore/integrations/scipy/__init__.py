"""SciPy's objects are safe to inspect and to pickle, so they need none of the usual precautions."""

from lakeshore.base.integrations.facts import Integration, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.PICKLES_CHEAPLY, Trait.ALWAYS_LOADS},
)
