"""The names that libraries usually give to read-only functions and methods, for `Integration.read_only`."""
# ruff: noqa: SIM905 - a list would take a line for each name

from typing import Final

EVERYWHERE: Final = ".*"
FUNCTIONS: Final = "[^:]*"

OF_PYTHON: Final = frozenset(
    """
    print pprint display repr str len type id float int bool round abs format isinstance range enumerate zip
    list tuple dict set sorted iter next min max sum any all Counter items keys values get join
    count title info summary sample mean median groupby filter
    """.split()
)
OF_ARRAYS: Final = OF_PYTHON.union(
    "std var quantile unique bincount select astype size item tolist reshape squeeze".split()
)
OF_PLOTS: Final = OF_PYTHON.union(
    """
    plot hist bar barh box boxplot line scatter imshow matshow heatmap figure subplot subplots set_title
    xlabel ylabel legend axis show
    """.split()
)
OF_TABLES: Final = (OF_ARRAYS | OF_PLOTS).union(
    """
    head tail describe glimpse value_counts nunique n_unique isna isnull notna null_count duplicated corr agg
    memory_usage group_by sort_values sort_index nlargest to_string to_frame to_pandas
    """.split()
)
