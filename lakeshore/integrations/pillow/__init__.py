"""Pillow's images must travel without loss, although they may be animated or not yet read from a file."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(resumable_calls=r".*")
