"""The integration of safetensors."""

from lakeshore.integrations.base import Integration

INTEGRATION = Integration(resumable_calls=r".*")
