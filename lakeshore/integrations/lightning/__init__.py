"""The integration of Lightning."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(carried_calls=r".*(set_seed|seed_everything)", resumable_calls=r".*")
