"""The integration of seaborn."""

from lakeshore.base.integrations.facts import EVERYWHERE, FUNCTIONS, OF_PLOTS, Integration

INTEGRATION = Integration(
    carried_calls=r".*set_(style|palette|context)",
    resumable_calls=r".*",
    read_only={
        EVERYWHERE: OF_PLOTS,
        FUNCTIONS: {"histplot", "countplot", "barplot", "lineplot", "scatterplot", "kdeplot", "pairplot"},
    },
)
