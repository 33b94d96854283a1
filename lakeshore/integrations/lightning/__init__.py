"""Lightning runs the training loop itself, so metrics and snapshots need hooks in its `Trainer`."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(carried_calls=r".*(set_seed|seed_everything)", resumable_calls=r".*")
