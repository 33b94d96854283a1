"""The integration of Plotly."""

from lakeshore.base.integrations.facts import EVERYWHERE, OF_PLOTS, Integration

INTEGRATION = Integration(read_only={EVERYWHERE: OF_PLOTS | {"size"}})
