"""A resumed cell must not lose its progress in a loop, `map` or `filter` over a Hugging Face dataset."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(resumable_calls=r".*")
