"""The objects of Accelerate are tied to the devices of one process, but jobs and snapshots need copies."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(carried_calls=r".*set_seed", resumable_calls=r".*")
