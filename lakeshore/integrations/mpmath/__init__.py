"""The precision of mpmath is global, and a job must compute with that of the notebook."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(untracked=r"mpmath\.mp\.")
