"""The integration of torchinfo."""

from lakeshore.integrations.base import FUNCTIONS, Integration

INTEGRATION = Integration(read_only={FUNCTIONS: {"summary"}})
