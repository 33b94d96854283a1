"""The integration of the Hugging Face Hub."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(
    resumable_calls=r".*", prompts=r".*\.(notebook|interpreter)_login$", logins=r".*\.login$"
)
