"""The integration of PyArrow."""

from lakeshore.integrations.base import Integration, Trait

INTEGRATION = Integration(traits={Trait.HAS_SHAPES, Trait.ALWAYS_LOADS})
