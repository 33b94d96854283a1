"""The integration of Rich."""

from lakeshore.base.integrations.facts import FUNCTIONS, Integration

INTEGRATION = Integration(resumable_calls=r".*", read_only={FUNCTIONS: {"print", "pprint"}})
