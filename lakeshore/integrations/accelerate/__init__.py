"""The integration of Accelerate."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(carried_calls=r".*set_seed", resumable_calls=r".*")
