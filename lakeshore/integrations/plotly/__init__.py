"""Drawing with Plotly leaves the data unchanged, so it must not prevent the reuse of a job."""

from lakeshore.base.integrations.facts import FUNCTIONS_AND_METHODS, PLOT_CALLS, Integration

INTEGRATION = Integration(read_only={FUNCTIONS_AND_METHODS: PLOT_CALLS | {"size"}})
