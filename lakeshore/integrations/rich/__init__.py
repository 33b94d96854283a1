"""The integration of Rich."""

from lakeshore.integrations.base import FUNCTIONS, Integration

INTEGRATION = Integration(resumable_calls=r".*", read_only={FUNCTIONS: {"print", "pprint"}})
