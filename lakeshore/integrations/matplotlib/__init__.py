"""A worker has no screen, and matplotlib keeps its settings and open figures outside all variables."""

from lakeshore.base.integrations.facts import (
    ARRAY_CALLS,
    FUNCTIONS_AND_METHODS,
    PLOT_CALLS,
    Integration,
    Role,
)

INTEGRATION = Integration(
    classes={Role.FIGURE: "matplotlib.figure:Figure"},
    untracked=r"matplotlib\..*rcParams",
    carried_calls=r"matplotlib\.(pyplot|rc|style|use)|pylab\.|matplotlib_inline\.",
    resumable_calls=r"matplotlib\.",
    read_only={FUNCTIONS_AND_METHODS: PLOT_CALLS | ARRAY_CALLS},
    # It falls back on this directory if the home directory is read-only.
    default_paths={"MPLCONFIGDIR": "{temp}/matplotlib-????????"},
)
