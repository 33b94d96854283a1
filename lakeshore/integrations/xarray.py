"""The integration of xarray."""

from lakeshore.integrations.base import EVERYWHERE, OF_TABLES, Integration

INTEGRATION = Integration(read_only={EVERYWHERE: OF_TABLES})
