"""The integration of xarray."""

from lakeshore.base.integrations.facts import EVERYWHERE, OF_TABLES, Integration

INTEGRATION = Integration(read_only={EVERYWHERE: OF_TABLES})
