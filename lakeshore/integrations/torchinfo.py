"""As a known library, torchinfo may be imported while a job starts, and only by the jobs that use it."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration()
