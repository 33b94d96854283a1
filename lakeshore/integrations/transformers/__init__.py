"""The integration of Transformers."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(
    carried_calls=r".*set_seed", resumable_calls=r"transformers\.(trainer_utils|logging|utils)\."
)
