"""Rich shows no progress without a terminal, and its bars must continue in a resumed cell."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(resumable_calls=r".*")
