"""The integration of torchvision."""

from lakeshore.integrations.base import Integration

INTEGRATION = Integration(resumable_calls=r".*")
