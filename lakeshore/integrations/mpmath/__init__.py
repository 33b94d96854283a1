"""The integration of mpmath."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(untracked=r"mpmath\.mp\.")
