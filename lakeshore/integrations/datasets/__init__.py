"""The integration of Datasets."""

from lakeshore.base.integrations.facts import EVERYWHERE, OF_TABLES, Integration

INTEGRATION = Integration(resumable_calls=r".*", read_only={EVERYWHERE: OF_TABLES})
