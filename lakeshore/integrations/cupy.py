"""CuPy computes on a GPU, so a cell that uses it depends on the hardware of its worker."""

from lakeshore.base.integrations.facts import Integration, Trait

INTEGRATION = Integration(traits={Trait.USES_GPUS})
