"""The integration of Pillow."""

from lakeshore.integrations.base import Integration

INTEGRATION = Integration(resumable_calls=r".*")
