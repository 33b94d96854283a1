"""The integration of torchinfo."""

from lakeshore.integrations.base import Integration
from lakeshore.integrations.method_names import FUNCTIONS

INTEGRATION = Integration(read_only={FUNCTIONS: {"summary"}})
