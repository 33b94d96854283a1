"""Abseil."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(
    untracked=r"absl\.flags\.(_flagvalues\.)?FLAGS\b", resumable_calls=r"absl\.flags\.(\w+\.)?DEFINE"
)
