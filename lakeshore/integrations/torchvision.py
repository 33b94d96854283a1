"""The integration of torchvision."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(resumable_calls=r".*")
