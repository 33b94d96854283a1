"""A job cannot draw the widgets of tqdm, and its bars must continue in a resumed cell."""

from lakeshore.base.integrations.facts import Integration, Role, Trait

INTEGRATION = Integration(
    traits={Trait.FORWARDS_CALLS}, classes={Role.PROGRESS_BAR: "tqdm.std:tqdm"}, resumable_calls=r".*"
)
