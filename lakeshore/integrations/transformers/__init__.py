"""The `Trainer` of Transformers is tied to one device, and runs its own loop, which snapshots must enter."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(
    carried_calls=r".*set_seed", resumable_calls=r"transformers\.(trainer_utils|logging|utils)\."
)
