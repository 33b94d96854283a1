"""The calls of the Hugging Face Hub only act outside the process, so a resuming cell may skip them."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(resumable_calls=r".*")
