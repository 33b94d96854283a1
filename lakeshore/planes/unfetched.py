"""The tags that keep a job, and so its stored files, while a project has a placeholder for one of them.

Each machine with such a placeholder gives the job `UNFETCHED_TAG` and a tag of its own. The last machine to
remove its own tag also removes the common one. See `lakeshore.shipping.holds`.
"""

from __future__ import annotations

from typing import Final

UNFETCHED_TAG: Final = "unfetched"
"""A job with this tag is never pruned or deleted. The statements that prune spell it out."""
HOLDER_PREFIX: Final = f"{UNFETCHED_TAG}:"
UNFETCHED_OBSTACLE: Final = (
    "has a file that its owner's project only has a placeholder for. Fetch the file or delete the "
    f"placeholder first. To give up the file, remove the job's tag {UNFETCHED_TAG}."
)
