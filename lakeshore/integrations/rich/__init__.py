"""The integration of Rich."""

from lakeshore.integrations.base import Integration
from lakeshore.integrations.method_names import FUNCTIONS

INTEGRATION = Integration(resumable_calls=r".*", read_only={FUNCTIONS: {"print", "pprint"}})
