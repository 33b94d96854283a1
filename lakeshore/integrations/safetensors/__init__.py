"""The open files of safetensors cannot be pickled, and its compiled code writes without an audit event."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(resumable_calls=r".*")
