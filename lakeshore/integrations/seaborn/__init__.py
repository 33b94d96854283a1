"""The integration of seaborn."""

from lakeshore.integrations.base import Integration
from lakeshore.integrations.method_names import EVERYWHERE, OF_PLOTS

_PLOTS = {"histplot", "countplot", "barplot", "lineplot", "scatterplot", "kdeplot", "pairplot"}

INTEGRATION = Integration(
    carried_calls=r".*set_(style|palette|context)",
    resumable_calls=r".*",
    read_only={EVERYWHERE: OF_PLOTS | _PLOTS},
)
