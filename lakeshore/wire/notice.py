"""How an envelope marks a notification job. `lakeshore.queues.notice` submits such jobs."""

from typing import Final

KIND: Final = "notice"
"""The `fn` kind of a notification job. Other jobs have "ref" or "pickle"."""
