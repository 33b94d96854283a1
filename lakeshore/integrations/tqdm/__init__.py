"""The integration of tqdm."""

from lakeshore.integrations.base import Integration, Role

INTEGRATION = Integration(classes={Role.PROGRESS_BAR: "tqdm.std:tqdm"}, resumable_calls=r".*")
