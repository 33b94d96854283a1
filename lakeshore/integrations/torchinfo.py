"""The integration of torchinfo."""

from lakeshore.base.integrations.facts import FUNCTIONS, Integration

INTEGRATION = Integration(read_only={FUNCTIONS: {"summary"}})
