"""Snapshots lack the random state of TensorFlow, so a resumed cell must say that its results may differ."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(
    carried_calls=r"tensorflow\.keras\.(src\.)?(config|backend|mixed_precision|dtype_policies)\.",
)
