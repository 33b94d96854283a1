"""The integration of Transformers."""

from lakeshore.integrations.base import Integration

INTEGRATION = Integration(
    carried_calls=r".*set_seed", resumable_calls=r"transformers\.(trainer_utils|logging|utils)\."
)
