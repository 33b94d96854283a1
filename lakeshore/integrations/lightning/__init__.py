"""The integration of Lightning."""

from lakeshore.integrations.base import Integration

INTEGRATION = Integration(carried_calls=r".*(set_seed|seed_everything)", resumable_calls=r".*")
