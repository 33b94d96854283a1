"""The integration of CuPy."""

from lakeshore.base.integrations.facts import Integration, Trait

INTEGRATION = Integration(traits={Trait.USES_GPUS})
