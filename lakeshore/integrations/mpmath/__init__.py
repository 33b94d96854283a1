"""The integration of mpmath."""

from lakeshore.integrations.base import Integration

INTEGRATION = Integration(untracked=r"mpmath\.mp\.")
