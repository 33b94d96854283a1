"""The integration of Datasets."""

from lakeshore.integrations.base import Integration
from lakeshore.integrations.method_names import EVERYWHERE, OF_TABLES

INTEGRATION = Integration(resumable_calls=r".*", read_only={EVERYWHERE: OF_TABLES})
