"""The integration of Accelerate."""

from lakeshore.integrations.base import Integration

INTEGRATION = Integration(carried_calls=r".*set_seed", resumable_calls=r".*")
