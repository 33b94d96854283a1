"""The integration of Plotly."""

from lakeshore.integrations.base import Integration
from lakeshore.integrations.method_names import EVERYWHERE, OF_PLOTS

INTEGRATION = Integration(read_only={EVERYWHERE: OF_PLOTS | {"size"}})
