"""Drawing with seaborn leaves the data unchanged, and its styles travel with matplotlib's settings."""

from lakeshore.base.integrations.facts import FUNCTIONS_AND_METHODS, FUNCTIONS_ONLY, PLOT_CALLS, Integration

INTEGRATION = Integration(
    carried_calls=r".*set_(style|palette|context)",
    resumable_calls=r".*",
    read_only={
        FUNCTIONS_AND_METHODS: PLOT_CALLS,
        FUNCTIONS_ONLY: {
            "histplot",
            "countplot",
            "barplot",
            "lineplot",
            "scatterplot",
            "kdeplot",
            "pairplot",
        },
    },
)
