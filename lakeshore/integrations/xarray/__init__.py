"""The integration of xarray."""

from lakeshore.integrations.base import Integration
from lakeshore.integrations.method_names import EVERYWHERE, OF_TABLES

INTEGRATION = Integration(read_only={EVERYWHERE: OF_TABLES})
