"""PyArrow's arrays share buffers and its readers hold files, neither of which a plain pickle preserves."""

from lakeshore.base.integrations.facts import Integration, Trait

INTEGRATION = Integration(
    traits={Trait.HAS_SHAPES, Trait.ALWAYS_LOADS},
    resumable_calls=r".*",
)
