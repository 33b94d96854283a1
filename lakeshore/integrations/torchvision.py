"""The calls of torchvision leave no state in the library, so a resumed cell need not repeat them."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(resumable_calls=r".*")
