"""The integration of Pillow."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(resumable_calls=r".*")
