"""Logging in to the Hugging Face Hub may ask for a token, which only the notebook's kernel can do."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(
    resumable_calls=r".*", prompts=r".*\.(notebook|interpreter)_login$", logins=r".*\.login$"
)
