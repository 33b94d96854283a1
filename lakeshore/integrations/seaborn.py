"""The styles of seaborn travel with matplotlib's settings."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(
    carried_calls=r".*set_(style|palette|context)",
    resumable_calls=r".*",
)
