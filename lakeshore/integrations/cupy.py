"""The integration of CuPy."""

from lakeshore.integrations.base import Integration, Trait

INTEGRATION = Integration(traits={Trait.USES_GPUS})
