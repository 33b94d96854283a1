"""Abseil."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(untracked=r"absl\.flags\.(_flagvalues\.)?FLAGS\b")
